"""Runs scenarios on one broker. It reads their names from stdin, and answers each with a line of JSON."""

import json
import os
import signal
import sys
import traceback
from contextlib import ExitStack

from sqlalchemy import NullPool, create_engine, make_url

from rowlock.store import schema
from support.django_site import database_entry
from support.proxy import Proxy
from support.urls import sync_url


def main(cleanup: ExitStack) -> None:
    answers, sys.stdout = sys.stdout, sys.stderr
    proxy = None
    if make_url(url := os.environ["PARITY_DATABASE"]).get_backend_name() != "sqlite":
        proxy = cleanup.enter_context(Proxy(url))
        url = os.environ["PARITY_DATABASE"] = proxy.url
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        os.environ["PARITY_DJANGO_DATABASE"] = json.dumps(database_entry(url))

    from parity import kit, program  # they read the environment

    def stop_processes() -> None:
        while kit.running:
            kit.running.pop().kill()

    cleanup.callback(stop_processes)
    kit.proxy = proxy
    set_up(program)
    for name in sys.stdin:
        scenario = kit.SCENARIOS[name.strip()]
        if scenario.own_worker:
            stop_processes()
        try:
            program.celery.control.purge()
            if not kit.running:
                forget_killed_workers(program)
            (program.FOLDER / "notes").write_text("")
            if not (scenario.own_worker or kit.running):
                kit.start_worker()
            seen = scenario.run()
        except Exception:
            seen = traceback.format_exc()
        expected = scenario.on_rowlock if program.IS_ROWLOCK else scenario.on_redis
        logs = [each.log[-6_000:] for each in kit.running]
        if proxy:
            proxy.mode("pass")
        if scenario.own_worker or seen != expected:
            stop_processes()
        print(json.dumps({"seen": seen, "expected": expected, "logs": logs}, default=repr), file=answers, flush=True)


def forget_killed_workers(program) -> None:
    """Delete what earlier workers have left. After a cancel, their jobs could still be running for a lease."""
    if program.IS_ROWLOCK:
        with create_engine(sync_url(make_url(program.DATABASE_URL)), poolclass=NullPool).connect() as connection:
            for table in (schema.cancel, schema.attempt, schema.job, schema.worker):
                connection.execute(table.delete())
                connection.commit()
    else:
        with program.celery.connection_for_write() as connection:
            channel = connection.default_channel
            channel.client.delete(channel.unacked_key, channel.unacked_index_key)


def set_up(program) -> None:
    """Import the scenarios, and create the tables."""
    if program.IS_DJANGO:
        import django
        from django.core.management import call_command

        django.setup()
        call_command("migrate", verbosity=0)
    elif program.app:
        program.app.migrate()
    for module in program.MODULES:
        __import__(module)
    program.celery.AsyncResult("any").ready()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        main(stack)
