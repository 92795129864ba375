"""The dashboard's built-in authentication, by password or token, and its CSRF check."""

import getpass
import hashlib
import hmac
import re
import secrets
from collections.abc import Mapping
from datetime import timedelta
from functools import cached_property
from ipaddress import ip_address

from starlette.exceptions import HTTPException
from starlette.requests import Request

from rowlock.model.admin.access import Access
from rowlock.model.messages.log import log
from rowlock.model.settings.url import Password
from rowlock.store.admin import dashboard_state
from rowlock.store.connections.database import Database
from rowlock.store.connections.registry import get_database
from rowlock.web.throttle import MAX_PER_CLIENT, Throttle, address_limits, client_and_peer
from rowlock.worker.setup.app_view import AppView

LOGIN_COOKIE = "rowlock_login"
DEVICE_COOKIE = "rowlock_device"
CSRF_COOKIE = "rowlock_token"
COOKIE_MAX_AGE_S = {LOGIN_COOKIE: 7 * 86_400, DEVICE_COOKIE: 365 * 86_400}


class PasswordGuard:
    """Authentication by one shared password. Users enter their name at login, for the audit log.

    A session is a row in the database. Its cookie is signed with a key that is derived from the password, so a new
    password ends all sessions, and a forged cookie causes no query.

    A device cookie (see OWASP) marks a browser that has logged in before. It grants no access, only a separate limit
    for wrong passwords. So an attacker at the same address can't lock that browser out.
    """

    def __init__(self, app: AppView, password: Password) -> None:
        password.check()
        self._app = app
        self._password_setting = password
        self._throttle = Throttle()

    @cached_property
    def _password(self) -> bytes:
        return self._password_setting.resolve().encode()

    @cached_property
    def _key(self) -> bytes:
        # Slow on purpose: somebody who gets hold of a cookie could otherwise try out passwords quickly.
        return hashlib.scrypt(self._password, salt=b"rowlock dashboard", n=2**14, r=8, p=1)

    @property
    def _db(self) -> Database:
        return get_database(self._app.databases, main_database(self._app))

    def __call__(self, request: Request) -> Access | None:
        """Return the logged-in user's permissions, or None without a valid login."""
        cookie = self._verified_cookie(request, LOGIN_COOKIE)
        name = cookie and self._db.run(dashboard_state.user_name, _digest(cookie))
        return Access(name, act=True, payloads=True) if name else None

    def log_in(self, request: Request, name: str, password: str) -> Mapping[str, str]:
        """Start a session, and return the cookies to set. Raises HTTPException if the login is refused."""
        self.check_password(request, password.encode())
        self.log_out(request)
        cookies = {kind: self._sign(kind, secrets.token_urlsafe(32)) for kind in (LOGIN_COOKIE, DEVICE_COOKIE)}
        self._db.run(
            dashboard_state.add_login,
            _digest(cookies[LOGIN_COOKIE]),
            name,
            timedelta(seconds=COOKIE_MAX_AGE_S[LOGIN_COOKIE]),
        )
        log.info("dashboard login of %r from %r (peer %r)", name, *client_and_peer(request))
        return cookies

    def check_password(self, request: Request, password: bytes) -> None:
        """Raise HTTPException if the password is wrong, or if this client has sent too many wrong ones."""
        device = self._verified_cookie(request, DEVICE_COOKIE)
        failed = not hmac.compare_digest(password, self._password)
        if not self._throttle.admit({device: MAX_PER_CLIENT} if device else address_limits(request), failed=failed):
            raise HTTPException(429, "There were too many wrong passwords. Wait a minute, and try again.")
        if failed:
            # The name is left out, because people type their password into the wrong field.
            log.warning("dashboard login with a wrong password from %r (peer %r)", *client_and_peer(request))
            raise HTTPException(403, "The password is wrong.")

    def log_out(self, request: Request) -> None:
        """End the request's session, if it has one."""
        if access := self(request):
            self._db.run(dashboard_state.delete_login, _digest(cookie_of(request, LOGIN_COOKIE)))
            log.info("dashboard logout of %r", access.name)

    def _sign(self, kind: str, value: str) -> str:
        return f"{value}.{hmac.new(self._key, f'{kind}.{value}'.encode(), hashlib.sha256).hexdigest()}"

    def _verified_cookie(self, request: Request, kind: str) -> str | None:
        cookie = cookie_of(request, kind)
        expected = self._sign(kind, cookie.partition(".")[0])
        return cookie if hmac.compare_digest(cookie.encode(), expected.encode()) else None


def main_database(app: AppView) -> str | None:
    """Return the name of the database that stores the logins, and that the dashboard opens with."""
    return "default" if "default" in app.databases else min(app.databases, default=None)


def _digest(cookie: str) -> str:
    return hashlib.sha256(cookie.encode()).hexdigest()


class TokenGuard:
    """A random token, which `rowlock web` prints in its URL if there is no password.

    Listening on loopback isn't enough: other users of the machine can connect, and a request through a reverse proxy
    can look exactly like a local one.
    """

    def __init__(self) -> None:
        self.token = secrets.token_urlsafe(32)
        self.cookie = f"{LOGIN_COOKIE}_local"
        self.path = f"/{secrets.token_hex(16)}"
        """The path of the pages and the cookie. Browsers send a cookie to every port, so the path must be secret."""
        try:
            name = getpass.getuser()
        except KeyError, OSError:  # containers can run as a user without a name
            name = "local"
        self._access = Access(name, act=True, payloads=True)

    def __call__(self, request: Request) -> Access | None:
        """Return full access if the request has the token as a cookie."""
        return self._access if self.accepts(cookie_of(request, self.cookie)) else None

    def accepts(self, token: str) -> bool:
        """Return whether the given value matches the access token."""
        return hmac.compare_digest(token.encode(), self.token.encode())


def is_loopback(host: str) -> bool:
    """Whether only this machine can reach `host`."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_https(request: Request) -> bool:
    """Return whether the browser uses HTTPS. A client that forges these headers only restricts its own cookies."""
    headers = request.headers
    schemes = (request.scope.get("scheme", ""), headers.get("x-forwarded-proto", ""), headers.get("origin", ""))
    return any(scheme.lower().startswith("https") for scheme in schemes)


def cookie_of(request: Request, name: str) -> str:
    """Return one of the dashboard's cookies, or "". Their values are URL-safe, so they are never in quotes.

    `request.cookies` would parse and unquote all others, too. A stranger can make that take 20 ms per request.
    """
    header = ";".join(request.headers.getlist("cookie"))
    values = re.findall(f"; *{name}=([^;]*)", f";{header}")
    return values[-1] if values else ""


def csrf_token_of(request: Request) -> str:
    """Return the visitor's CSRF token, or a new one."""
    return cookie_of(request, CSRF_COOKIE) or secrets.token_urlsafe(32)


def check_csrf(request: Request, token: str) -> None:
    """Check a form's origin and CSRF token. Raises HTTPException."""
    site = request.headers.get("sec-fetch-site")
    origin = request.headers.get("origin")
    # Fall back to Origin, because Sec-Fetch-Site is missing in old browsers and over plain HTTP.
    if site is None and origin is not None and origin.partition("://")[2] != request.headers.get("host"):
        raise HTTPException(
            403, "This form was sent from another host. If you use a proxy, make it forward the Host header."
        )
    expected = cookie_of(request, CSRF_COOKIE)
    if (
        site not in {None, "same-origin", "none"}
        or not expected
        or not hmac.compare_digest(expected.encode(), token.encode())
    ):
        raise HTTPException(403, "This form wasn't sent from the dashboard, or is too old. Load the page again.")
