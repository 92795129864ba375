from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy

from rowlock.flask import Rowlock

db = SQLAlchemy()
migrate = Migrate()
jobs = Rowlock(max_attempts=5, timeout="5m", errors="full")
