"""The TLS options of a MySQL URL, in the spellings of the mysql client, PyMySQL, JDBC, Prisma and Node.js.

Modes: https://dev.mysql.com/doc/refman/8.4/en/connection-options.html#option_general_ssl-mode
"""

import re
import ssl
from dataclasses import dataclass, field
from enum import IntEnum

from sqlalchemy.engine import URL

from rowlock.errors import UnsupportedDatabase


class Mode(IntEnum):
    """The values of `ssl-mode`, from the weakest to the strictest."""

    DISABLED = 0
    PREFERRED = 1
    REQUIRED = 2
    VERIFY_CA = 3
    VERIFY_IDENTITY = 4


def _folded(word: str) -> str:
    return re.sub(r"[-_ ]", "", word).lower()


def _switch(on: Mode | None, off: Mode | None) -> dict[str, Mode | None]:
    return {"true": on, "1": on, "yes": on, "on": on, "false": off, "0": off, "no": off, "off": off}


_MODES: dict[str, Mode | None] = {
    **{_folded(mode.name): mode for mode in Mode},
    "disable": Mode.DISABLED,
    "prefer": Mode.PREFERRED,
    "require": Mode.REQUIRED,
    "verifyfull": Mode.VERIFY_IDENTITY,
}
_MODE_OPTIONS: dict[str, dict[str, Mode | None]] = {
    "sslmode": _MODES,
    "ssl": {
        **_MODES,
        **_switch(Mode.REQUIRED, Mode.DISABLED),
        '{"rejectunauthorized":true}': Mode.VERIFY_IDENTITY,
        '{"rejectunauthorized":false}': Mode.REQUIRED,
    },
    "usessl": _switch(Mode.REQUIRED, Mode.DISABLED),
    "requiressl": _switch(Mode.REQUIRED, None),
    "sslaccept": {"strict": Mode.VERIFY_IDENTITY, "acceptinvalidcerts": Mode.REQUIRED},
    "ssldisabled": _switch(Mode.DISABLED, None),
    "sslverifycert": _switch(Mode.VERIFY_CA, Mode.REQUIRED),
    "sslverifyidentity": _switch(Mode.VERIFY_IDENTITY, Mode.REQUIRED),
    "sslcheckhostname": _switch(Mode.VERIFY_IDENTITY, Mode.REQUIRED),
}
_CONTEXT_OPTIONS = ("sslca", "sslcapath", "sslcert", "sslkey", "sslkeypassword", "sslcipher")


@dataclass(frozen=True)
class Tls:
    """How to encrypt a connection."""

    mode: Mode
    options: dict[str, str] = field(repr=False)

    def context(self) -> ssl.SSLContext | None:
        """Return a context for one connection. The files are read each time, because certificates get renewed."""
        if self.mode is Mode.DISABLED:
            return None
        option = self.options.get
        # Not create_default_context(): it refuses the certificates that MySQL generates.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = self.mode is Mode.VERIFY_IDENTITY
        try:
            if self.mode < Mode.VERIFY_CA:
                context.verify_mode = ssl.CERT_NONE
            elif option("sslca") or option("sslcapath"):
                context.load_verify_locations(option("sslca"), option("sslcapath"))
            else:
                context.load_default_certs()
            if certificate := option("sslcert"):
                context.load_cert_chain(certificate, option("sslkey"), option("sslkeypassword", ""))
            if ciphers := option("sslcipher"):
                context.set_ciphers(ciphers)
        except OSError as error:
            named = ", ".join(value for name, value in self.options.items() if name != "sslkeypassword")
            raise ValueError(f"can't load the TLS settings {named}: {error}") from error
        return context


def split_tls(url: URL) -> tuple[URL, Tls]:
    """Return the URL without its TLS options, and the parsed TLS settings. The strictest given mode wins."""
    names = [name for name in url.query if _folded(name) in (*_MODE_OPTIONS, *_CONTEXT_OPTIONS)]
    given = [(name, value) for name in names for value in url.normalized_query[name]]
    options = {_folded(name): value for name, value in given if _folded(name) in _CONTEXT_OPTIONS}
    modes = {mode for name, value in given if (mode := _mode(name, value)) is not None}
    if "sslca" in options or "sslcapath" in options:
        # With a CA, always verify the certificate. If no mode is given, also verify the host name, like SQLAlchemy with
        # PyMySQL.
        modes.add(Mode.VERIFY_CA if modes else Mode.VERIFY_IDENTITY)
    elif options:
        modes.add(Mode.REQUIRED)
    if Mode.DISABLED in modes and len(modes) > 1:
        raise UnsupportedDatabase(
            f"The database URL turns TLS both on and off ({', '.join(names)}). Remove the options that you don't want."
        )
    default = Mode.DISABLED if "unix_socket" in url.query else Mode.PREFERRED
    return url.difference_update_query(names), Tls(max(modes, default=default), options)


def _mode(name: str, value: str) -> Mode | None:
    values = _MODE_OPTIONS.get(_folded(name))
    if values is None:
        return None
    if _folded(value) not in values:
        raise UnsupportedDatabase(
            f"The option {name} of the database URL has an unknown value. Use ssl-mode with one of "
            f"{', '.join(mode.name for mode in Mode)}."
        )
    return values[_folded(value)]
