"""How a command fails: with one sentence on stderr and exit code 1. `--debug` also shows the traceback."""

import functools
import traceback
from collections.abc import Callable

import typer

from rowlock.cli import output
from rowlock.errors import RowlockError
from rowlock.model.messages.masking import mask_urls
lazy from rowlock.worker.monitoring.error_log import describe_error


class CommandError(RowlockError):
    """A command can't do what it was asked for."""


class Debug:
    """The option `--debug`, which shows the tracebacks of failures."""

    is_on = False


def exit_on_error[**P, T](command: Callable[P, T]) -> Callable[P, T]:
    """Wrap a command so that every error ends it with a message and exit code 1."""

    @functools.wraps(command)
    def guarded(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return command(*args, **kwargs)
        except typer.Exit, typer.Abort, typer.BadParameter, BrokenPipeError:
            raise
        except Exception as error:  # noqa: BLE001 - the top-level error handler
            print_error(error)
            raise typer.Exit(1) from None

    return guarded


def print_error(error: Exception) -> None:
    """Print an error. Only Rowlock's own messages are shown, because others may contain secrets."""
    if Debug.is_on:
        for part in traceback.format_exception(error):
            output.notes(mask_urls(part.rstrip()))
    hint = "" if Debug.is_on or isinstance(error, RowlockError) else " (--debug shows the traceback)"
    output.notes(f"rowlock: {describe_error(error)}{hint}")
