"""Detects libraries that replace threads with greenlets."""

import sys


def patched_by() -> str | None:
    """Return "gevent" or "eventlet" if that library has monkey-patched this process's threads."""
    for module, is_patched, threads in (
        ("gevent.monkey", "is_module_patched", "threading"),
        ("eventlet.patcher", "is_monkey_patched", "thread"),
    ):
        if module in sys.modules and getattr(sys.modules[module], is_patched)(threads):
            return module.partition(".")[0]
    return None
