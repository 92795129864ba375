from alembic import context
from webshop.database import sessions
from webshop.models import SQLModel


def include_name(name, type_, parent_names):
    """Leave Rowlock's tables to `rowlock migrate`. Without this, autogenerate would drop them."""
    return not (type_ == "table" and name.startswith("rowlock_"))


with sessions.begin() as session:
    context.configure(connection=session.connection(), target_metadata=SQLModel.metadata, include_name=include_name)
    context.run_migrations()
