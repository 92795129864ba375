"""The three strategies for claiming a row: a lease, a row lock, or an advisory lock."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import MAXYEAR, MINYEAR, UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum
from string import Formatter

from rowlock.errors import DeclarationError
from rowlock.model.helpers.durations import Duration
from rowlock.model.helpers.validation import check_span, check_text, short_repr
from rowlock.model.jobs.job_options import LEASE_MAX, LEASE_MIN

MAX_TEMPLATE_BYTES = 1024
OWN_LOCK_ADVICE = (
    "Use claim=AdvisoryLock(…). Outside of Django, you can also write through ctx.connection with transactional=True."
)
"""The advice for a handler that waits for its own `RowLock`."""
DEFAULT_LEASE = timedelta(seconds=30)


@dataclass(frozen=True, slots=True, init=False)
class Lease:
    """Claims a row by writing an expiry time to it, and a token if the table has a token column.

    `seconds` is the lease duration, 100 ms..2 days. The default is `job.lease_ms` if the settings give it, else 30 s.
    For a transactional handler on SQLite, the default also covers the timeout. Raises `DeclarationError`.

    Examples:
        ```python
        mails = QueueTable(Mail, id="id", payload="body", lease="locked_until", claim=Lease(60))


        @app.subscribe(mails, timeout="5m")
        def send(body: str) -> None:
            send_mail(body)
        ```
    """

    seconds: float | None

    def __init__(self, seconds: Duration | None = None) -> None:
        if seconds is not None:
            seconds = check_span(seconds, what="Lease: seconds", low=LEASE_MIN, high=LEASE_MAX).total_seconds()
        object.__setattr__(self, "seconds", seconds)

    def __repr__(self) -> str:
        return f"Lease({'' if self.seconds is None else f'{self.seconds:g}'})"


@dataclass(frozen=True, slots=True)
class RowLock:
    """Claims a row with a row lock in an open transaction. Works on PostgreSQL, MySQL and MariaDB.

    Examples:
        ```python
        mails = QueueTable(Mail, id="id", payload="body", claim=RowLock())


        @app.subscribe(mails, timeout=10)
        def send(body: str) -> None:
            send_mail(body)
        ```
    """


@dataclass(frozen=True, slots=True, init=False)
class AdvisoryLock:
    """Claims a row with an advisory lock on a key. Rows with the same key run one at a time.

    `template` is the key with columns in braces, for example "accounts-{account}". Write a brace itself as `{{` or
    `}}`. Without a column, all rows have the same key. 1..1,024 bytes, without formats, conversions and attributes.
    A row has no key if all of these columns are NULL. Raises `DeclarationError`.

    Examples:
        ```python
        mails = QueueTable(Mail, id="id", payload="body", claim=AdvisoryLock("mail-{account}"))


        @app.subscribe(mails, workers=8)
        def send(body: str) -> None:
            send_mail(body)
        ```
    """

    template: str
    _fields: tuple[str, ...]
    """The distinct column names in the template, in order."""
    _literals: tuple[str, ...]
    _names: tuple[str, ...]

    def __init__(self, template: str) -> None:
        literals, names = _parse_template(template)
        object.__setattr__(self, "template", template)
        object.__setattr__(self, "_fields", tuple(dict.fromkeys(names)))
        object.__setattr__(self, "_literals", literals)
        object.__setattr__(self, "_names", names)

    def __repr__(self) -> str:
        return f"AdvisoryLock({self.template!r})"

    def _render(self, values: Sequence[object]) -> str:
        """Return the lock key for these values of the columns in `_fields`.

        Equal values always share a key, whatever their time zone or the zeros after their decimal point.
        """
        by_name = dict(zip(self._fields, map(_format_key_value, values), strict=True))
        texts = [by_name[name] for name in self._names]
        return "".join(literal + text for literal, text in zip(self._literals, [*texts, ""], strict=True))


Form = RowLock | Lease | AdvisoryLock
"""A claim strategy."""


def _parse_template(template: object) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Split the template into its literal strings and the column names between them."""
    text = check_text(template, what="AdvisoryLock: the template", high=MAX_TEMPLATE_BYTES)
    what = f"AdvisoryLock: the template {short_repr(text)}"
    try:
        pieces = list(Formatter().parse(text))
    except ValueError:
        raise DeclarationError(
            f"{what} has an unmatched brace. Write a column as {{name}}, and a brace itself as {{{{ or }}}}."
        ) from None
    literals = [""]
    names = list[str]()
    for literal, name, spec, conversion in pieces:
        literals[-1] += literal
        if name is None:
            continue
        if not name.strip() or name.isdecimal():
            raise DeclarationError(
                f"{what} has the placeholder {{{name}}}, which isn't a column. Use a column's name, for example "
                "{account}."
            )
        if spec or conversion or "." in name or "[" in name:
            raise DeclarationError(
                f"{what} uses a format, an index or an attribute of {{{name}}}. Use only the column's name."
            )
        names.append(name)
        literals.append("")
    return tuple(literals), tuple(names)


def _format_key_value(value: object) -> str:
    """Format a value for a lock key, identically in every process, session and Python version."""
    match value:
        case Enum():  # before str, because an Enum can also be a str
            return _format_key_value(value.value)
        case str():
            return str.__str__(value)
        case bytes() | bytearray() | memoryview():
            return value.hex()
        case Decimal() if value.is_finite():  # 1.5 and 1.50 must give the same key
            digits = f"{value:f}"
            return (digits.rstrip("0").rstrip(".") if "." in digits else digits) if value else "0"
        # Drivers return the session's time zone. In the first and the last year, converting it can overflow.
        case datetime() if value.tzinfo is not None and MINYEAR < value.year < MAXYEAR:
            return str(value.astimezone(UTC))
        case _:
            return str(value)


def uses_locks(claim: Form | None) -> bool:
    """Return whether this claim strategy uses locks rather than leases."""
    return isinstance(claim, RowLock | AdvisoryLock)


def declared_lease(claim: Form) -> timedelta | None:
    """Return the length of the lease, if the claim strategy states one."""
    return timedelta(seconds=claim.seconds) if isinstance(claim, Lease) and claim.seconds is not None else None
