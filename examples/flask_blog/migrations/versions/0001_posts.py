"""Create posts and exports."""

import sqlalchemy as sa
from alembic import op

revision = "0001"
down_revision = None


def upgrade():
    op.create_table(
        "post",
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("author", sa.String(80), nullable=False),
        sa.Column("body", sa.Text, nullable=False),
    )
    op.create_table(
        "export",
        sa.Column("id", sa.Uuid, primary_key=True),
        sa.Column("author", sa.String(80), nullable=False),
        sa.Column("job_id", sa.BigInteger),
        sa.Column("text", sa.Text),
    )


def downgrade():
    op.drop_table("export")
    op.drop_table("post")
