"""The dashboard's built-in authentication, by password or token, and its CSRF check."""

from __future__ import annotations

import getpass
import hashlib
import hmac
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import deque
from functools import cached_property
from ipaddress import ip_address
from time import monotonic, time

from starlette.exceptions import HTTPException
from starlette.requests import Request

from rowlock.errors import SettingsError
from rowlock.model.settings.url import Password
from rowlock.web.access import Access

SHORTEST = 12
"""The minimum length of the password."""
LOGIN_S = 7 * 86_400
"""How long a login lasts."""
WRONG = 10
"""The maximum number of wrong passwords in a minute, all visitors together."""
LOGIN, TOKEN = "rowlock_login", "rowlock_token"


class PasswordGuard:
    """Authentication by one shared password. Users enter their name at login, for the audit log.

    The cookie is signed with a key that is derived from the password. So there are no sessions to store, every process
    accepts it, and a new password ends all logins.
    """

    def __init__(self, password: Password) -> None:
        self._setting = password
        self._wrong = deque[float](maxlen=WRONG)

    @cached_property
    def _password(self) -> bytes:
        found = self._setting.resolve()
        if len(found) < SHORTEST:
            raise SettingsError(f"{self._setting.path} has {len(found)} characters; use at least {SHORTEST}")
        return found.encode()

    @cached_property
    def _key(self) -> bytes:
        # Slow on purpose: somebody who gets hold of a cookie could otherwise try out passwords quickly.
        return hashlib.scrypt(self._password, salt=b"rowlock dashboard", n=2**14, r=8, p=1)

    def __call__(self, request: Request) -> Access | None:
        """Return the logged-in user's permissions, or None without a valid login."""
        said, _, signature = request.cookies.get(LOGIN, "").rpartition(".")
        if not hmac.compare_digest(signature.encode(), self._signature(said)):
            return None
        until, _, name = said.partition(".")
        return Access(urlsafe_b64decode(name).decode(), act=True, payloads=True) if int(until) > time() else None

    def log_in(self, name: str, password: str) -> str:
        """Return the cookie of a new login. Raises HTTPException if the password is wrong."""
        if len(self._wrong) == WRONG and monotonic() - self._wrong[0] < 60:
            raise HTTPException(429, "There were too many wrong passwords. Wait a minute, and try again.")
        if not hmac.compare_digest(password.encode(), self._password):
            self._wrong.append(monotonic())
            raise HTTPException(403, "The password is wrong.")
        said = f"{int(time()) + LOGIN_S}.{urlsafe_b64encode(name.encode()).decode()}"
        return f"{said}.{self._signature(said).decode()}"

    def _signature(self, said: str) -> bytes:
        return hmac.new(self._key, said.encode(), hashlib.sha256).hexdigest().encode()


class TokenGuard:
    """A random token, which `rowlock web` prints in its URL if there is no password.

    Listening on loopback isn't enough: other users of the machine can connect, and a request through a reverse proxy
    can look exactly like a local one.
    """

    def __init__(self) -> None:
        self.token = secrets.token_urlsafe(32)
        # Browsers share cookies between ports, so two dashboards on one host need different names.
        self.cookie = f"{LOGIN}_{secrets.token_hex(4)}"
        try:
            name = getpass.getuser()
        except (KeyError, OSError):  # containers can run as a user without a name
            name = "local"
        self._access = Access(name, act=True, payloads=True)

    def __call__(self, request: Request) -> Access | None:
        """Return full access if the request has the token as a cookie."""
        return self._access if self.accepts(request.cookies.get(self.cookie, "")) else None

    def accepts(self, token: str) -> bool:
        """Return whether the given value matches the access token."""
        return hmac.compare_digest(token.encode(), self.token.encode())


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach `host`."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def token_of(request: Request) -> str:
    """Return the visitor's CSRF token, or a new one."""
    return request.cookies.get(TOKEN) or secrets.token_urlsafe(32)


def check_sender(request: Request, token: str) -> None:
    """Check a form's origin and CSRF token.

    Raises HTTPException.
    """
    site, origin = request.headers.get("sec-fetch-site"), request.headers.get("origin")
    # Fall back to Origin, because Sec-Fetch-Site is missing in old browsers and over plain HTTP.
    if site is None and origin is not None and origin.partition("://")[2] != request.headers.get("host"):
        raise HTTPException(403, "This form was sent from another host. A proxy has to pass the Host header on.")
    own = request.cookies.get(TOKEN, "")
    if site not in {None, "same-origin", "none"} or not own or not hmac.compare_digest(own.encode(), token.encode()):
        raise HTTPException(403, "This form wasn't sent from the dashboard, or is too old. Load the page again.")
