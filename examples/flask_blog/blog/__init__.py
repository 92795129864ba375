"""A blog that exports an author's posts in the background. README.md says how to run it."""

import os

from flask import Flask

from blog.extensions import db, jobs, migrate
from blog.views import views


def create_app(config=None):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = os.environ.get("DATABASE_URL", "sqlite:///blog.db")
    app.config["EXPORT_TITLE"] = "Your posts"
    app.config.update(config or {})
    db.init_app(app)
    migrate.init_app(app, db)
    jobs.init_app(app)
    app.register_blueprint(views)
    return app
