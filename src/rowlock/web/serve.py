"""Serve the dashboard alone: `rowlock web`."""

from __future__ import annotations

import socket
import sys
from contextlib import closing

from rowlock.errors import StartRefused
from rowlock.worker.application import AppView


def serve(program: AppView) -> None:
    """Serve the dashboard at `web.host` and `web.port` until SIGTERM or SIGINT. Raises StartRefused."""
    try:
        import uvicorn

        from rowlock.web.dashboard import dashboard
        from rowlock.web.guards import TokenGuard, is_loopback
    except ImportError as error:
        raise StartRefused(
            f"the dashboard needs {error.name}, which isn't installed; pip install 'rowlock[web]'"
        ) from None
    host, port, password = program.settings.web.host, program.settings.web.port, program.settings.web.password
    if password is None and not is_loopback(host):
        raise StartRefused(
            f"web.host is {host!r}, so others could open the dashboard, and it has no password; set web.password"
        )
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listening = socket.create_server((host, port), family=family)
    except OSError as error:
        raise StartRefused(
            f"web.host {host!r}, web.port {port}: can't listen there ({error.strerror or error}); free the port, or "
            f"set another one in the settings"
        ) from error
    with closing(listening):
        shown = f"[{host}]" if ":" in host else host
        guard = TokenGuard() if password is None else None
        query = f"?token={guard.token}" if guard else ""
        sys.stderr.write(f"ready: http://{shown}:{listening.getsockname()[1]}/{query}\n")
        sys.stderr.flush()
        config = uvicorn.Config(dashboard(program, guard), log_config=None, access_log=False, lifespan="off")
        uvicorn.Server(config).run(sockets=[listening])
