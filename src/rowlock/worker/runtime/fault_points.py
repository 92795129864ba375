"""Fault injection points for tests. `rowlock.testing.fault` arms them."""

POINTS = ("claiming", "claimed", "settling", "rescuer", "announcer", "renewer", "listener")
"""The core's points. A feature lists its own in `Feature.fault_points`."""

_armed: dict[str, list[BaseException]] = {}


def hit(point: str) -> None:
    """Raise the error that a test has armed for `point`. In production nothing is armed, and this costs nothing."""
    if _armed and (errors := _armed.get(point)):
        raise errors.pop()


def arm(point: str, error: BaseException, times: int = 1) -> None:
    """Make the next `times` hits of `point` raise `error`, on any thread."""
    _armed[point] = [error] * times


def disarm(point: str | None = None) -> None:
    """Forget the errors that are armed for `point`, or for all points."""
    if point is None:
        _armed.clear()
    else:
        _armed.pop(point, None)
