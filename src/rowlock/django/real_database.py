"""Keep Django's tests from running or deleting real jobs, if they don't run on Django's own test database.

That happens if `TEST["NAME"]` equals `NAME`, if pytest-django's `django_db_setup` is overridden, or after
`setup_test_environment()` in a shell.
"""

import re

from django.conf import settings
from django.db.backends.base.creation import TEST_DATABASE_PREFIX

from rowlock.errors import KitError
lazy from rowlock.app import App
lazy from rowlock.django.dialects import vendor_of
lazy from rowlock.django.shared_database import SharedDatabase
lazy from rowlock.testing import real_jobs

_CLONE_NUMBER = re.compile(r"_\d+(?=(\.\w+)?$)")
"""What `manage.py test --parallel` adds to a database's name, on SQLite before the file's extension."""
_ADVICE = (
    "Let Django create a test database with a name of its own, and don't override django_db_setup. If this is a test "
    "database, you can also drop it and create it again."
)
_real_names: dict[str, str] = {}


def remember_names() -> None:
    """Remember the databases' names before a test runner replaces them."""
    for alias, entry in settings.DATABASES.items():
        _real_names.setdefault(alias, str(entry.get("NAME")))  # a test that changes INSTALLED_APPS calls this again


def refuse_if_real(app: App, db: SharedDatabase) -> None:
    """Raise `KitError` if this isn't Django's test database, and its jobs may be real."""
    if _is_test_database(db):
        return
    if refusal := db.run(real_jobs.find_refusal, app, _ADVICE):
        raise KitError(refusal)


def _is_test_database(db: SharedDatabase) -> bool:
    """Return whether the database is in memory, or has the name that Django's test runner gives to a new one."""
    real_name = _real_names.get(db.alias, "")
    name = str(db.wrapper.settings_dict["NAME"])
    test_name = str(db.wrapper.settings_dict["TEST"]["NAME"] or TEST_DATABASE_PREFIX + real_name)
    has_test_name = name != real_name and test_name in (name, _CLONE_NUMBER.sub("", name))
    return has_test_name or vendor_of(db.wrapper).is_in_memory(db.wrapper)
