"""The root command and its subcommands."""

from collections.abc import Callable
from typing import Annotated, Any, cast
lazy from importlib.metadata import version

import typer
from typer.core import TyperCommand, TyperGroup

from rowlock.cli import batches, bulk, celery, dead_rows, jobs, limits, output, queues, schedules
from rowlock.cli.audit import audit
from rowlock.cli.check import check
from rowlock.cli.demo import demo
from rowlock.cli.dropped_values import refuse_dropped_values
from rowlock.cli.enqueue import enqueue
from rowlock.cli.health import health
from rowlock.cli.migrate import migrate
from rowlock.cli.options import help_text
from rowlock.cli.retention import retention
from rowlock.cli.run import run
from rowlock.cli.settings import settings
from rowlock.cli.status import status
from rowlock.cli.web import web
from rowlock.cli.workers import workers
from rowlock.model.admin.job_filter import AGES
from rowlock.model.helpers.durations import lacks_unit


class _ParserMixin:
    """The parsing that commands and groups share."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Hide the type of flags. Some versions of Typer print `--help <bool>`, although it takes no value."""
        params = cast("Any", super()).get_params(ctx)
        for param in params:
            if getattr(param, "is_flag", False):
                param.metavar = ""
        return params

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        refuse_dropped_values(ctx, args)
        return cast("Any", super()).parse_args(ctx, args)


class _Command(_ParserMixin, TyperCommand):
    def invoke(self, ctx: Any) -> Any:
        """Say how a duration without a unit is read. With --json, a note would only make cron send mail."""
        for param in self.params:
            text = str(ctx.params.get(param.name)).removeprefix("every ")
            takes_seconds = param.metavar in {"SPAN", "DURATION", "EXPR"} and param.name not in AGES
            if takes_seconds and lacks_unit(text) and text != "0" and not ctx.params.get("json"):
                output.note(f"{text} has no unit, so it is read as {text} {'second' if text == '1' else 'seconds'}.")
        return super().invoke(ctx)


class _Group(_ParserMixin, TyperGroup):
    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] == "worker" and ctx.parent is None and not ctx.resilient_parsing:  # Typer would suggest `workers`
            ctx.fail("No such command 'worker'. Use 'run' to start a worker, or 'workers' to list them.")
        return super().resolve_command(ctx, args)


def _build_group(help: str, **commands: Callable[..., Any]) -> typer.Typer:
    group = typer.Typer(
        cls=_Group,
        description=help,
        no_args_is_help=True,
        pretty_exceptions_enable=False,  # Typer's tracebacks show local variables
        context_settings={"help_option_names": ["-h", "--help"]},
    )
    for name, command in commands.items():
        group.command(name.replace("_", "-"), cls=_Command, description=help_text(command))(command)
    return group


def _run_by_default(group: typer.Typer, command: Callable[[], Any]) -> None:
    @group.callback(invoke_without_command=True, no_args_is_help=False)
    def run_without_command(context: typer.Context) -> None:
        if context.invoked_subcommand is None:
            command()


_HELP = """Durable jobs in the database you already have.

Most commands take an APP: the module:name of a rowlock.App, for example newsroom.main:app. The default is \
$ROWLOCK_APP, or app under \\[tool.rowlock] in the pyproject.toml of the current directory.

An option can be given once, unless its help says that it can be repeated. An empty value is refused."""

root = _build_group(
    _HELP,
    run=run,
    status=status,
    web=web,
    workers=workers,
    health=health,
    check=check,
    migrate=migrate,
    settings=settings,
    retention=retention,
    audit=audit,
    demo=demo,
)
root.add_typer(
    _build_group(
        "Inspect jobs, and enqueue, replay, cancel or purge them.",
        list=jobs.list_,
        show=jobs.show,
        counts=jobs.counts,
        explain=jobs.explain,
        enqueue=enqueue,
        replay=bulk.replay,
        purge=bulk.purge,
        cancel=bulk.cancel,
        run_now=bulk.run_now,
        rerun=bulk.rerun,
        prioritize=bulk.prioritize,
        update=jobs.update,
        signal=jobs.signal,
        discard_signal=jobs.discard_signal,
    ),
    name="jobs",
)
root.add_typer(
    _build_group(
        "List, pause or resume queues, and list, replay or purge the dead rows of queue tables.",
        list=queues.list_,
        pause=queues.pause,
        resume=queues.resume,
        dead=dead_rows.dead,
        replay=dead_rows.replay,
        purge=dead_rows.purge,
    ),
    name="queues",
)
root.add_typer(_build_group("Take over from Celery.", move=celery.move), name="celery")
root.add_typer(_build_group("Inspect batches.", show=batches.show), name="batches")
_schedules = _build_group(
    "List, create, run, pause or delete schedules, and accept changes. Without a command, it lists them.",
    list=schedules.list_,
    show=schedules.show,
    put=schedules.put,
    delete=schedules.delete,
    run=schedules.run,
    pause=schedules.pause,
    resume=schedules.resume,
    accept=schedules.accept,
    forget=schedules.forget,
    explain=schedules.explain,
)
_run_by_default(_schedules, schedules.list_)
root.add_typer(_schedules, name="schedules")
_limits = _build_group(
    "List concurrency and rate limits, and change them. Without a command, it lists them.",
    list=limits.list_,
    set=limits.set_,
    reset=limits.reset,
)
_run_by_default(_limits, limits.list_)
root.add_typer(_limits, name="limits")


def _print_version(is_requested: bool) -> None:
    if is_requested:
        output.line(f"rowlock {version('rowlock')}")
        raise typer.Exit


@root.callback()
def common(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, description="Show the version and exit."),
    ] = False,
    debug: Annotated[
        bool, typer.Option("--debug", description="Show the traceback of a failure. Allowed in any position.")
    ] = False,
) -> None:
    """Declare the global options. The help text is `_HELP`, not this docstring."""


command = typer.main.get_command(root)
"""The command tree, built once. Calling the Typer app `root` would rebuild it each time."""
