from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy

from rowlock.flask import Rowlock


def include_name(name, type_, parent_names):
    """Leave Rowlock's tables to `rowlock migrate`. Without this, autogenerate would drop them."""
    return not (type_ == "table" and name.startswith("rowlock_"))


db = SQLAlchemy()
migrate = Migrate(include_name=include_name)
jobs = Rowlock(max_attempts=5, timeout="5m", errors="full")
