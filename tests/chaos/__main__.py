"""Run a mixed workload under random faults, check the outcome, and write a report.

After a warm-up and a phase without faults, faults go on until every given minimum is reached. The default is 60 s,
or more on a slow machine.
The exit code is 0 without violations, 1 with violations, and 2 if the run couldn't start.
A run that had to excuse too much prints INCONCLUSIVE. That is no violation, but it proves nothing about timing.
"""

import argparse
import logging
import os
import pkgutil
import secrets
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from chaos import checker, report, targets
from chaos.celery import rules as celery_rules
from chaos.config import QUIET
from chaos.history import History
from chaos.run import Options, Run
from support.own import CannotStart


def positive_integer(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} isn't a whole number above 0")
    return int(text)


def duration(text: str) -> int:
    units = {"s": 1, "m": 60, "h": 3600}
    return positive_integer(text[:-1]) * units[text[-1]] if text[-1:] in units else positive_integer(text)


def parse() -> tuple[targets.Target, Options, bool]:
    parser = argparse.ArgumentParser(prog="make chaos ARGS=", description=__doc__)
    add, minimum = parser.add_argument, {"type": positive_integer, "default": 0, "metavar": "N"}
    add("--target", choices=targets.TARGETS, help="a database that the run starts and removes (default: postgresql)")
    add("--url", default=os.environ.get("ROWLOCK_CHAOS_URL"), help="your server; the run creates a database there")
    add("--seed", type=int, default=secrets.randbelow(1_000_000), help="chooses jobs and faults (default: random)")
    add("--duration", type=duration, default=0, help="the minimum time of the workload: 90, 90s, 5m or 1h")
    add(
        "--quiet",
        type=int,
        default=QUIET,
        metavar="SECONDS",
        help=f"the phase without faults (default: {QUIET}); 0 also skips the warm-up",
    )
    add("--jobs", **minimum, help="the minimum number of committed jobs")
    add("--faults", **minimum, help="the minimum number of faults")
    add("--target-faults", **minimum, help="the minimum number of faults of the database itself")
    add(
        "--rate", type=positive_integer, default=300, metavar="N", help="the maximum plain jobs a second (default: 300)"
    )
    add("--only", action="append", default=[], metavar="FAULT", help="inject only this kind of fault; can be repeated")
    add("--sagas", action="store_true", help="run only sagas and schedules, which needs much less CPU")
    add("--celery", action="store_true", help="run Celery's tasks with `celery worker`, instead of the mixed workload")
    add("--sync-engine", action="store_true", help="pass `App` a sync engine instead of a URL, as Flask apps do")
    add("--output", type=Path, metavar="FOLDER", help="a new folder for the report and logs (default: in chaos-out/)")
    values = vars(parser.parse_args())
    name, url, is_celery = values.pop("target"), values.pop("url"), values.pop("celery")
    if name and url:
        parser.error("give a target or a URL, not both")
    values["is_default"] = not any(values[minimum] for minimum in ("duration", "jobs", "faults", "target_faults"))
    if values["is_default"]:
        values["duration"] = 60
    output = values.pop("output") or Path("chaos-out", f"{time.strftime('%Y%m%d-%H%M%S')}-{values['seed']}")
    if output.exists() and (not output.is_dir() or any(output.iterdir())):
        parser.error(f"{output} isn't an empty folder; name another with --output")
    target = targets.from_url(url) if url else pkgutil.resolve_name(targets.TARGETS[name or "postgresql"])()
    if not url:  # PyMySQL would parse the system's CA bundle for each connection
        os.environ["SSL_CERT_FILE"] = os.devnull
    return target, Options(**values, output=output.absolute()), is_celery


def main() -> int:
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        target, options, is_celery = parse()
        (options.output / "logs").mkdir(parents=True)
        logging.basicConfig(filename=options.output / "logs" / "producers.log", format="%(asctime)s %(message)s")
        print(f"Seed {options.seed}. Starting the database and the workers.", flush=True)
        with ExitStack() as cleanup:
            try:
                (pkgutil.resolve_name("chaos.celery.run:CeleryRun") if is_celery else Run)(
                    target, options, cleanup
                ).execute()
            finally:  # make forwards signals, and a second one must not interrupt the clean-up
                for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                    signal.signal(number, lambda *_: None)
    except CannotStart as error:
        print(f"The run can't start: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("Interrupted. The run's workers and database are removed, and nothing was checked.", file=sys.stderr)
        return 130
    if is_celery:
        return celery_rules.report(options.output)
    history = History.load(options.output)
    verdicts = checker.check(history)
    print(f"\n{checker.summary(history, verdicts)}")
    print(f"Report: {report.write(history, verdicts, options.output)}")
    return int(any(verdict.violations for verdict in verdicts))


if __name__ == "__main__":
    sys.exit(main())
