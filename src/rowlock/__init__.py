"""Durable jobs in the database you already have: SQLite, PostgreSQL, MySQL, MariaDB."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rowlock.public import *  # noqa: F403 - public.py lists the names

    __version__: str
else:

    def __getattr__(name: str) -> object:
        """Import the public names lazily, on first access.

        SQLAlchemy takes half a second to import. This way, the `rowlock` command can install its signal handlers and
        answer `--help` without that delay.
        """
        if name == "__version__":
            from importlib.metadata import version

            return version("rowlock")
        if name in {"errors", "types"}:
            from importlib import import_module

            return import_module(f"{__name__}.{name}")
        # Leave submodules to the import system.
        if name not in {"__all__", "current_context"} and not name[0].isupper():
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from rowlock import public

        names = {each: value for each, value in vars(public).items() if each[0].isalpha()}
        globals().update(names, __all__=sorted(names))
        if name not in globals():
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals()[name]

    def __dir__() -> list[str]:
        return sorted({"__version__", *globals(), *__getattr__("__all__")})
