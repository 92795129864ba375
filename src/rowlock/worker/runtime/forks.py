"""Remove Rowlock's signal handlers and sockets from processes that a handler forks."""

import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from functools import cache
from types import FrameType
from typing import Any

_sockets: set[int] = set()
_handlers: dict[int, tuple[object, Any]] = {}
"""Rowlock's handler and the original one, by signal."""
_forking = threading.local()


def has_fork() -> bool:
    """Return whether the system has POSIX processes, with groups, signals and inherited sockets. Windows doesn't."""
    return hasattr(os, "fork")


def close_in_forks(number: int) -> None:
    """Close this socket or locked file in forks. A fork that holds it open would hide this process's death."""
    _register()
    _sockets.add(number)


def stop_closing_in_forks(number: int) -> None:
    """Stop closing this socket in forks. Call this before closing it, because descriptor numbers are reused."""
    _sockets.discard(number)


def handle_signal(number: int, handler: Callable[[int, FrameType | None], None]) -> None:
    """Install a signal handler in this process only. Forks get the original one back."""
    _register()
    previous = signal.signal(number, handler) or signal.SIG_DFL
    _handlers[number] = handler, _handlers[number][1] if number in _handlers else previous


def ignore_signal(number: int) -> None:
    """Ignore a signal in this process only. This avoids SIG_IGN, which subprocesses would inherit."""
    handle_signal(number, lambda _number, _frame: None)


def exit_if_forked(pid: int, error: BaseException | None) -> None:
    """Exit if this process is a fork of `pid` that returned from the handler. `error` determines the exit code.

    Otherwise the fork would go on as a second worker, on its parent's connections.
    """
    if os.getpid() == pid:
        return
    code = error.code if isinstance(error, SystemExit) else error
    try:
        if isinstance(code, BaseException):
            traceback.print_exception(code)
        elif isinstance(code, str):
            sys.stderr.write(f"{code}\n")
        sys.stdout.flush()
    finally:
        os._exit(code if isinstance(code, int) else int(code is not None))


@cache
def _register() -> None:
    if has_fork():
        os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_child)


def _block_signals() -> None:
    """Block signals until the child has reset its handlers. Otherwise an immediate `terminate()` would be lost."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _handlers)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _reset_child() -> None:
    for number, (ours, original) in _handlers.items():
        if signal.getsignal(number) is ours:
            signal.signal(number, original)
    if _handlers:
        signal.set_wakeup_fd(-1)  # the inherited descriptor would wake the parent's event loop
    _handlers.clear()
    _unblock_signals()
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in _sockets:  # redirect instead of closing, because inherited objects will close them later
        os.dup2(nothing, number, inheritable=False)
    _sockets.clear()
    os.close(nothing)
