"""Look into the exception groups that a `TaskGroup` raises."""

from rowlock.model.messages.error_text import leaves_of


def first_in[E: Exception](error: BaseException | None, kind: type[E]) -> E | None:
    """Return the error if it is of this kind, or else the first such member of a group."""
    if error is None:
        return None
    return next((each for each in leaves_of(error) if isinstance(each, kind)), None)
