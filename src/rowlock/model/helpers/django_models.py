"""Describe a Django model as a table. This reads only the model's `_meta`, so it needs no import of Django."""

from typing import Any

import sqlalchemy as sa
from sqlalchemy.types import TypeEngine

from rowlock.errors import DeclarationError

_MODEL = "rowlock_django_model"
"""The key in a table's `info` for the model that it describes."""

_TYPES: dict[str, TypeEngine[Any]] = {
    "DateTimeField": sa.DateTime(timezone=True),
    "DateField": sa.Date(),
    "BooleanField": sa.Boolean(),
    # Django stores 32 hex digits where there is no UUID type. MariaDB's own type accepts those, too.
    "UUIDField": sa.Uuid(native_uuid=False).with_variant(sa.Uuid(), "postgresql"),
    "JSONField": sa.JSON(none_as_null=True),
    "BinaryField": sa.LargeBinary(),
    "TextField": sa.Text(),
    "FloatField": sa.Double(),
}
"""The column type for a field's `get_internal_type()`, apart from integers and strings with a length."""


def is_django_model(given: object) -> bool:
    """Return whether this is a Django model class."""
    bases = given.__mro__ if isinstance(given, type) else ()
    return any((base.__module__, base.__name__) == ("django.db.models.base", "Model") for base in bases)


def describe(model: Any, *, what: str) -> sa.Table:
    """Return a model's own table, without the fields that it inherits from other tables. Raises `DeclarationError`.

    Each column's key is its field's name.
    """
    meta = model._meta
    if meta.abstract or meta.proxy:  # a proxy's manager often hides rows that Rowlock would take
        raise DeclarationError(f"{what}: {model.__name__} has no table of its own. Pass a concrete model.")
    columns = [
        sa.Column(field.column, _type_of(field), key=field.name, nullable=field.null, unique=field.unique)
        for field in meta.local_concrete_fields
    ]
    primary_key = sa.PrimaryKeyConstraint(*(field.name for field in meta.pk_fields))
    schema, name = table_name(model)
    return sa.Table(name, sa.MetaData(), *columns, primary_key, schema=schema, info={_MODEL: model})


def model_of(table: sa.Table) -> Any:
    """Return the Django model that a table describes, or None."""
    return table.info.get(_MODEL)


def table_name(model: Any) -> tuple[str | None, str]:
    """Return the schema and the name of a model's table. Projects put a schema into `db_table` as `"shop"."order"`."""
    schema, _, name = model._meta.db_table.strip('"').rpartition('"."')
    return schema or None, name


def _type_of(field: Any) -> TypeEngine[Any]:
    while field.is_relation:
        field = field.target_field
    kind: str = field.get_internal_type()
    if kind.endswith(("IntegerField", "AutoField")):
        return sa.BigInteger()
    if kind in ("CharField", "SlugField", "FileField"):
        return sa.String(field.max_length)
    return _TYPES.get(kind, sa.types.NullType())
