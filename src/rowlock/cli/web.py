"""`rowlock web`."""

from __future__ import annotations

from contextlib import closing

from rowlock.cli.error_exit import exit_on_error
from rowlock.cli.lookup import application
from rowlock.cli.options import Application


@exit_on_error
def web(app: Application = None) -> None:
    """Serve the dashboard, until SIGTERM or SIGINT: what waits, what runs, what failed and why.

    Without settings, it listens on 127.0.0.1:8001 and prints an address with a random token, which you need to get in.
    web.host, web.port and web.password in the settings open it to others, and web.path serves it under a path behind
    a proxy. The settings are in config/setting.json by default. Needs `pip install 'rowlock\\[web]'`.

    \b
    Examples:
      rowlock web newsroom.main:app
    """
    from rowlock.cli import logs
    from rowlock.web.serve import serve

    with closing(application(app)) as loaded_app:
        logs.set_up()
        serve(loaded_app)
