"""The dashboard's forms that work only once. They are in the database, so every dashboard process knows them."""

import hashlib

from sqlalchemy import Connection

from rowlock.store.sql_context import SqlContext


def use(conn: Connection, db: SqlContext, id: str) -> bool:
    """Mark the form with this id as sent. Return False if it was sent before."""
    statement = f"INSERT INTO rowlock_form (digest, sent_at) VALUES (:digest, {db.dialect.now(db)})"
    return db.dialect.insert_new(conn, statement, {"digest": hashlib.sha256(id.encode()).hexdigest()} | db.now_params())
