"""What the adapter needs of Celery, kombu and billiard beyond their public interface. Any release may change that."""

import dis
import inspect
import pkgutil
from typing import Any

import celery

from rowlock.adapters import log
from rowlock.errors import DeclarationError

OLDEST = (5, 6, 3)
"""An older Celery ignores a message's own `ignore_result`, so a chord could wait forever."""
TESTED = (5, 7)
"""The newest Celery that the adapter is tested with."""
INTERNALS = {
    "billiard.pool:ApplyResult": "_accepted _time_accepted _write_to",
    "billiard.pool:Pool": "_cache",
    "celery._state": "default_app get_current_app",
    "celery.app.amqp:AMQP": "_producer_pool",
    "celery.app.autoretry:add_autoretry_behaviour": "_orig_run",
    "celery.app.base:Celery": "_fixups _get_backend _pool control control_cls connection_for_read connection_for_write"
    " producer_or_acquire send_task",
    "celery.app.trace": "build_tracer",
    "celery.backends.base:BaseBackend": "apply_chord iter_native mark_as_done on_chord_part_return wait_for_pending",
    "celery.canvas:Signature": "apply_async delay",  # the publisher looks for these on the stack
    "celery.concurrency.prefork:TaskPool": "_pool apply_async flush",
    "celery.fixups.django:DjangoWorkerFixup": "validate_models",
    "celery.worker.request:Request": "_already_cancelled _already_revoked _context on_reject",
    "celery.worker.state": "should_terminate",
    "celery.worker.worker:WorkController": "disable_rate_limits exitcode reload",
    "kombu.messaging:Producer": "maybe_declare",
    "kombu.pidbox:Mailbox": "producer_pool",
    "kombu.transport.virtual:Channel": "_lookup _purge _tag_to_queue",
}
"""The private names that the adapter uses, and the methods and attributes that it replaces, by their owners."""


def require() -> None:
    """Raise DeclarationError if Celery is too old, or one of the `INTERNALS` is missing."""
    if celery.VERSION[:3] < OLDEST:
        raise DeclarationError(f"Rowlock needs Celery 5.6.3 or newer, but this is {celery.__version__}. Upgrade it.")
    for owner, names in INTERNALS.items():
        if missing := next((name for name in names.split() if not _has(owner, name)), None):
            raise DeclarationError(
                f"Rowlock can't run the tasks of Celery {celery.__version__}, because {owner} has no {missing}. "
                f"Install Celery {TESTED[0]}.{TESTED[1]}, or upgrade Rowlock."
            )


def warn_of_newer() -> None:
    """Warn of a Celery that isn't tested. A name can stay while its meaning changes."""
    if celery.VERSION[:2] > TESTED:
        log.warning(
            "Celery %s is newer than %d.%d, the last version that Rowlock is tested with. Rowlock depends on Celery's "
            "internals, so install that version, or upgrade Rowlock.",
            *(celery.__version__, *TESTED),
        )


def _has(path: str, name: str) -> bool:
    try:
        owner: Any = pkgutil.resolve_name(path)
    except ImportError, AttributeError:
        return False
    # An instance's attribute is only in the code that sets it.
    functions = map(inspect.unwrap, filter(inspect.isfunction, (owner, *vars(owner).values())))
    code = (dis.get_instructions(f) for f in functions if inspect.isfunction(f) and name in f.__code__.co_names)
    return hasattr(owner, name) or any((op.opname, op.argval) == ("STORE_ATTR", name) for ops in code for op in ops)
