"""Describe how a child process ended."""

import signal


def describe_exit(code: int) -> str:
    """Return a phrase such as "was ended by SIGKILL" for a return code, which is negative for a signal."""
    if code >= 0:
        return f"ended with exit code {code}"
    names = {each.value: each.name for each in signal.Signals}  # real-time signals have no name
    return f"was ended by {names.get(-code, f'signal {-code}')}"
