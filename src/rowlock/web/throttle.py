"""Rate limits for wrong passwords, per client, so that an attacker locks out nobody else."""

import threading
from collections import Counter, deque
from collections.abc import Mapping
from ipaddress import IPv6Address, ip_address, ip_network
from time import monotonic

from starlette.requests import Request

WINDOW_S = 60
MAX_PER_CLIENT = 10
"""How many wrong passwords one client may send within `WINDOW_S`."""
MAX_PER_PEER = 300
"""The limit for all clients behind one TCP peer. It bounds the guesses of a client that forges X-Forwarded-For."""


class Throttle:
    """A sliding window of this process's failed logins."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._failures = deque[tuple[float, str]]()
        self._counts = Counter[str]()

    def admit(self, limits: Mapping[str, int], *, failed: bool) -> bool:
        """Return whether every key is below its limit. If so, count a failed login for each key."""
        with self._lock:
            now = monotonic()
            while self._failures and self._failures[0][0] <= now - WINDOW_S:
                _, key = self._failures.popleft()
                self._counts[key] -= 1
                if not self._counts[key]:
                    del self._counts[key]
            if any(self._counts[key] >= limit for key, limit in limits.items()):
                return False
            if failed:
                self._failures.extend((now, key) for key in limits)
                self._counts.update(limits.keys())
            return True


def client_and_peer(request: Request) -> tuple[str, str]:
    """Return the address of the client, as the nearest proxy reports it, and that of the TCP peer."""
    peer = request.client.host if request.client else "unknown"
    forwarded = ",".join(request.headers.getlist("x-forwarded-for")).rpartition(",")[2].strip()
    return forwarded[:64] or peer, peer


def address_limits(request: Request) -> dict[str, int]:
    """Return the limits for a browser that hasn't logged in before."""
    client, peer = map(_network, client_and_peer(request))
    return {f"{client} via {peer}": MAX_PER_CLIENT, peer: MAX_PER_PEER}


def _network(host: str) -> str:
    """Return an IPv4 address, or the /48 of an IPv6 address, because one client can own a whole /48."""
    if host.count(":") == 1 or "]:" in host:  # some proxies add the client's port
        host = host.rpartition(":")[0]
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return "unknown"
    if isinstance(address, IPv6Address):
        return str(address.ipv4_mapped or ip_network((address.packed, 48), strict=False))
    return str(address)
