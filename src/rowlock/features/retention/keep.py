"""An archive's `keep`. It sweeps the whole archive, whoever wrote a row, so it must not contradict another rule."""

from collections.abc import Iterable

from rowlock.errors import DeclarationError
from rowlock.features.retention.lifecycle import Lifecycle, Retention, refuse_below_floor
from rowlock.features.retention.reports import MinimumRetention
from rowlock.features.retention.tables import SweptTable, key_columns_of
from rowlock.model.helpers.durations import format_duration


def archive_with_keep(source: SweptTable, own_rule: SweptTable | None) -> SweptTable:
    """Return the archive of `source`, with `keep` as its window. `own_rule` is its own lifecycle, with its guards."""
    archive = source.archive
    assert archive is not None
    assert archive.keep is not None
    assert source.time_column is not None
    lifecycle = Lifecycle("audit", retention=Retention(archive.keep))
    time_column = next(target for column, target in archive.columns if column is source.time_column)
    return SweptTable(
        archive.database,
        archive.table,
        lifecycle,
        key_columns_of(archive.table, what="app.lifecycle: archive"),
        time_column,
        archive.keep,
        guards=() if own_rule is None else own_rule.guards,
    )


def refuse_contradicting_keep(source: SweptTable, other: SweptTable, *, what: str) -> None:
    """Raise `DeclarationError` if the `keep` of `source` would delete rows that the lifecycle of `other` keeps."""
    archive = source.archive
    if archive is None or archive.keep is None:
        return
    has_two_rules = f"{what}: the archive {archive.table.fullname!r} has two rules. {_describe_keep(source)}"
    if (other.database, other.name) == archive.place:
        # A shorter lifecycle may delete some of the rows early. If it moves them on, their next `keep` counts.
        lifetime = other.window if other.archive is None else other.archive.keep
        if lifetime is None or lifetime >= archive.keep:
            how_long = "forever" if lifetime is None else f"for {format_duration(lifetime)}"
            raise DeclarationError(
                f"{has_two_rules} The archive's own lifecycle keeps rows {how_long}. Remove `keep`, or that lifecycle."
            )
    if other.archive is None or other.archive.place != archive.place:
        return
    if other.archive.keep != archive.keep or _would_count_from_another_column(source, other):
        raise DeclarationError(
            f"{has_two_rules} {_describe_keep(other)} A `keep` applies to the whole archive. Use the same `keep` and "
            "time column for both tables. Or give one its own archive, and first move its archived rows there."
        )


def refuse_keep_below_floor(source: SweptTable, floors: Iterable[MinimumRetention]) -> None:
    """Raise `DeclarationError` if the `keep` of `source` is shorter than one of its archive's `floors`."""
    assert source.archive is not None
    try:
        refuse_below_floor(source.archive.table.fullname, source.archive.keep, floors)
    except DeclarationError as refusal:
        raise DeclarationError(f"{_describe_keep(source)} {refusal}") from None


def _would_count_from_another_column(source: SweptTable, other: SweptTable) -> bool:
    """Return whether the rows of `other` have the time column of `source`, although their age counts from another."""
    assert source.time_column is not None
    assert other.time_column is not None
    name = source.time_column.name
    return name != other.time_column.name and any(column.name == name for column in other.sa_table.c)


def _describe_keep(source: SweptTable) -> str:
    assert source.archive is not None
    assert source.time_column is not None
    if source.archive.keep is None:
        return f"Table {source.name!r} has no `keep`, so its rows stay forever."
    return (
        f"Table {source.name!r} has a `keep` of {format_duration(source.archive.keep)} after {source.time_column.name}."
    )
