"""A database as the application gives it: a URL, an engine, or a sync and an async engine."""

import re
from typing import Protocol, runtime_checkable
from urllib.parse import unquote

from sqlalchemy import Engine, make_url
from sqlalchemy.engine import URL
from sqlalchemy.exc import ArgumentError
from sqlalchemy.pool import AssertionPool, StaticPool
lazy from sqlalchemy.ext.asyncio import AsyncEngine

from rowlock.errors import UnsupportedDatabase
from rowlock.model.messages.masking import is_secret_option
from rowlock.store.dialects import dialect_for

type Target = str | URL | Engine | AsyncEngine | tuple[Engine, AsyncEngine]

SCHEMES = {
    **dict.fromkeys(("postgres", "postgis", "pgsql", "psql"), "postgresql"),
    **dict.fromkeys(("mysql2", "mysqlgis"), "mysql"),
}
"""Schemes that hosting providers and Django's projects use, and SQLAlchemy doesn't know."""
_TEXT_BEFORE_SCHEME = re.compile(r"[^/]*[\s=:][\"']?[\w+]+://")
"""The start of a URL that was copied with more text: `DATABASE_URL=…`, `psql '…'` or `jdbc:…`."""
_SEVERAL_HOSTS = re.compile(r"([^:]+://(?:[^:/]*(?::[^@]*)?@)?)([^@/?,]+(?:,[^@/?,]+)+)([/?][^@]*)?")
_UNENCODED_AT = re.compile(
    r"""[^:]+://[^:/]*:(
        [^@]*@(?![^@/?]*/[^@?]*\?[\w-]+=).*@  # user:pass@word@host, but not user:password@host/db?option=a@b
        | \d+([/,][^@?]*)?\?[\w%-]+=          # host:5432/db?password=pass@word
    )""",
    re.VERBOSE | re.DOTALL,
)
"""A pattern for URLs with an unescaped @ in the password, which would leak into the parsed host name."""
_MISPLACED_OPTION = re.compile(r"[?&;\s]\w*(password|passwd|pwd)=|[?&;](\w*ssl[\w-]*|channel_binding)=", re.IGNORECASE)
"""A password or a TLS option that a mistyped separator has left inside another part: `host/db&password=…`."""
_EMPTY_TLS_OPTION = re.compile(r"[?&](\w*ssl[\w-]*|channel_binding)(?:=|:[\w-]*)?(?:&|$)", re.IGNORECASE)


@runtime_checkable
class UrlObject(Protocol):
    """One of pydantic's URLs, such as `PostgresDsn`. `str` returns it with its password."""

    def unicode_string(self) -> str: ...  # noqa: D102 - it only identifies the type


def is_target(value: object) -> bool:
    """Return whether `value` is a `Target`."""
    match value:
        case str() | URL() | Engine() | AsyncEngine() | tuple((Engine(), AsyncEngine())):
            return True
        case _:
            return False


def given_engines(target: Target) -> list[Engine]:
    """Return the application's engines, the sync one first. An async engine is represented by its `sync_engine`."""
    if isinstance(target, str | URL):
        return []
    engines = target if isinstance(target, tuple) else (target,)
    return [engine.sync_engine if isinstance(engine, AsyncEngine) else engine for engine in engines]


def url_of(target: Target, name: str) -> URL:
    """Return the URL of database `name`. Raises `UnsupportedDatabase` for a URL or an engine that can't be used."""
    if isinstance(target, str | URL):
        url = _parsed(target.strip(), name) if isinstance(target, str) else target
        _refuse_misread(url, name)
        scheme, plus, driver = url.drivername.lower().partition("+")
        return _with_socket(url.set(drivername=SCHEMES.get(scheme, scheme) + plus + driver))
    engines = given_engines(target)
    dialect = dialect_for(engines[0].url)
    for engine in engines:
        _refuse_misread(engine.url, name)
        if isinstance(engine.pool, StaticPool | AssertionPool):
            # Threads that share a connection can roll back each other's enqueues (E8).
            raise UnsupportedDatabase(
                f"Database {name!r}: its engine has a {type(engine.pool).__name__}, which shares one connection, but "
                "Rowlock needs several. Create the engine without poolclass=, and on SQLite use a file instead of an "
                "in-memory database."
            )
        if engine.driver not in dialect.connector.drivers:
            raise UnsupportedDatabase(
                f"Database {name!r}: its engine uses the driver {engine.driver}, which Rowlock doesn't support on "
                f"{dialect.label}. Pass a URL, or an engine with one of these drivers: "
                f"{', '.join(dialect.connector.drivers)}."
            )
    return engines[0].url


def _parsed(text: str, name: str) -> URL:
    if text.startswith(('"', "'", "`", "\N{LEFT DOUBLE QUOTATION MARK}", "\N{LEFT SINGLE QUOTATION MARK}")):
        raise UnsupportedDatabase(f"The URL of database {name!r} is in quotes. Remove them.")
    if _TEXT_BEFORE_SCHEME.match(text):
        raise UnsupportedDatabase(
            f"The URL of database {name!r} has other text before its scheme, such as jdbc: or DATABASE_URL=. Remove it."
        )
    try:
        several = _SEVERAL_HOSTS.fullmatch(text)
        url = _with_hosts(make_url(several[1] + (several[3] or "")), several[2]) if several else make_url(text)
    except ArgumentError, ValueError:
        url = None
    if url is None or (url.password is not None and _UNENCODED_AT.match(text)):
        raise _unreadable(name)
    if empty := _EMPTY_TLS_OPTION.search(text):  # SQLAlchemy drops empty options, which could make TLS optional
        raise UnsupportedDatabase(
            f"Database {name!r}: the option {empty[1]} of its URL has no value. Set a value, or remove the option."
        )
    return url


def _unreadable(name: str) -> UnsupportedDatabase:
    return UnsupportedDatabase(
        f"The URL of database {name!r} can't be read. Use sqlite:///file.db, postgresql://…, mysql://… or mariadb://…. "
        "Join options with &, and percent-encode special characters in the password and the options, such as %40 for @."
    )


def _refuse_misread(url: URL, name: str) -> None:
    """Refuse a URL that was split in the wrong place. Messages would show its password, or TLS would be optional."""
    if _has_password_in_address(url) or _has_misplaced_option(url):
        raise _unreadable(name)


def _has_password_in_address(url: URL) -> bool:
    if not url.host or url.host.startswith("/"):  # the path of a file or a socket can have any character
        return False
    if "@" in url.host.lstrip("@"):  # user:pass@word@host. An abstract socket's name begins with an @.
        return True
    before, at, after = (url.database or "").rpartition("@")
    if url.password is None:
        return ":" in before  # us/er:password@host
    return bool(at) and "/" in after  # user:pass@wo/rd@host/db


def _has_misplaced_option(url: URL) -> bool:
    parts = [url.username, url.host, url.database]
    for name, values in url.normalized_query.items():
        if not is_secret_option(name):
            parts += values
    return any(_MISPLACED_OPTION.search(part) for part in parts if part)


def _with_socket(url: URL) -> URL:
    """Return the URL with a percent-encoded socket path, as in libpq's `@%2Fvar%2Frun/shop`, as an option."""
    if not url.host or not url.host.upper().startswith("%2F"):
        return url
    option = "host" if url.get_backend_name() == "postgresql" else "unix_socket"
    query = {option: unquote(url.host), **url.query}
    return URL.create(url.drivername, url.username, url.password, None, url.port, url.database, query)


def _with_hosts(url: URL, hosts: str) -> URL:
    """Return the URL with libpq's `host1:port1,host2:port2` as options."""
    addresses = [host if re.search(r":\d+$", host) else f"{host}:5432" for host in map(unquote, hosts.split(","))]
    if "[" not in hosts:
        return url.update_query_dict({"host": addresses})
    # SQLAlchemy would split an IPv6 address at its first colon.
    names, ports = zip(*(address.rsplit(":", 1) for address in addresses), strict=True)
    return url.update_query_dict({"host": ",".join(name.strip("[]") for name in names), "port": ",".join(ports)})
