"""The setting `retention.overrides`, with which operators change how long a table keeps its rows."""

from collections.abc import Iterable, Mapping
from datetime import timedelta

from rowlock.errors import DeclarationError
from rowlock.features.retention.lifecycle import MAX_WINDOW, refuse_below_floor
from rowlock.features.retention.reports import MinimumRetention
from rowlock.model.helpers.durations import format_duration, lacks_unit, may_mean_months
from rowlock.model.helpers.validation import check_span, did_you_mean, short_repr


def parse_override(table: str, override: str) -> timedelta:
    """Return the window that a setting gives a table. Raises `DeclarationError` if it is invalid or ambiguous."""
    setting = f"retention.overrides.{table}"
    window = check_span(override, what=setting, low=timedelta.resolution, high=MAX_WINDOW)
    if lacks_unit(override) or may_mean_months(override):
        reason = "it has no unit" if lacks_unit(override) else "m could mean minutes or months"
        raise DeclarationError(
            f"{setting} is {short_repr(override)}, which is ambiguous, because {reason}. Use s, min, h, d, w or y, "
            "as in '2h' or '540d'."
        )
    return window


def effective_window(
    table: str, declared: timedelta | None, override: str | None, floors: Iterable[MinimumRetention]
) -> tuple[timedelta | None, str | None]:
    """Return the effective retention period, and an error message if `override` was rejected."""
    if override is None:
        return declared, None
    setting = f"retention.overrides.{table}"
    try:
        window = parse_override(table, override)
    except DeclarationError as refusal:  # nothing is swept then, see `Lifecycles.override_refusals`
        return declared, str(refusal)
    if declared is None:
        return None, f"{setting} is {short_repr(override)}, but these rows are kept forever. Remove the override."
    try:
        refuse_below_floor(table, window, floors)
    except DeclarationError as refusal:
        outcome = f"For now, Rowlock keeps the rows for the declared {format_duration(declared)}."
        return declared, f"{setting} is {short_repr(override)}: {refusal} {outcome}"
    return window, None


def override_refusal(name: str, override: str, windows: Mapping[str, set[timedelta | None]]) -> str | None:
    """Return a message if an override is invalid, ambiguous or names no table. `windows` are the declared ones."""
    if name not in windows:
        return (
            f"retention.overrides.{name} names no table with a lifecycle{did_you_mean(name, windows)}. Use one of "
            f"{', '.join(sorted(windows))}. If it is for another program, give each program its own settings file."
        )
    try:
        window = parse_override(name, override)
    except DeclarationError as refusal:
        return str(refusal)
    declared = sorted(each for each in windows[name] if each is not None)
    if len(declared) > 1 and window < declared[-1]:
        return (
            f"retention.overrides.{name} is ambiguous, because {name!r} has several windows: "
            f"{' and '.join(map(format_duration, declared))}. Remove the override, and change the one that you mean "
            "in your code."
        )
    return None
