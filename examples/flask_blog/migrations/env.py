from alembic import context
from flask import current_app

migrate = current_app.extensions["migrate"]
with migrate.db.engine.begin() as connection:
    context.configure(connection=connection, target_metadata=migrate.db.metadata, **migrate.configure_args)
    context.run_migrations()
