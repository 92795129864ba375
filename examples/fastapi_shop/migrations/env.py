from alembic import context
from webshop.database import sessions
from webshop.models import SQLModel

with sessions.begin() as session:
    context.configure(connection=session.connection(), target_metadata=SQLModel.metadata)
    context.run_migrations()
