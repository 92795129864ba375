"""Add up what was read in several schemas. Each function takes the results by database name."""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from operator import attrgetter

from rowlock.admin.queues import QueueInfo
from rowlock.store.admin.bulk import BulkResult
from rowlock.store.admin.causes import sum_causes
from rowlock.store.admin.counts import Count, FailureGroup
from rowlock.store.admin.failures import FailureSummary
from rowlock.store.admin.limits import LimitInfo
from rowlock.store.admin.records import JobRecord
from rowlock.store.workers import WorkerInfo

FAILURE_KEY = attrgetter("job", "state", "category", "error_class")


@dataclass(frozen=True, slots=True)
class SharedFailure(FailureSummary):
    """A failure group of one or more schemas."""

    schemas: tuple[str, ...] = field(kw_only=True)
    """The database names of these schemas. `latest` is in the first."""


def group_across_schemas[T](
    by_schema: Mapping[str, Iterable[T]], key: Callable[[T], Hashable]
) -> list[list[tuple[str, T]]]:
    """Return the groups of items with the same key. Each item comes with its database name."""
    groups: dict[Hashable, list[tuple[str, T]]] = {}
    for name, items in by_schema.items():
        for item in items:
            groups.setdefault(key(item), []).append((name, item))
    return list(groups.values())


def sum_counts(by_schema: Mapping[str, Iterable[Count]]) -> list[Count]:
    """Return the counts by queue and state."""
    groups = ([count for _, count in group] for group in group_across_schemas(by_schema, attrgetter("queue", "state")))
    sums = (
        replace(
            counts[0],
            count=sum(each.count for each in counts),
            scheduled=sum(each.scheduled for each in counts),
            retrying=sum(each.retrying for each in counts),
            waiting=sum(each.waiting for each in counts),
            failing=sum(each.failing for each in counts),
            estimated=any(each.estimated for each in counts),
            oldest=min((each.oldest for each in counts if each.oldest), default=None),
        )
        for counts in groups
    )
    return sorted(sums, key=attrgetter("queue", "state"))


def sum_queues(by_schema: Mapping[str, Iterable[QueueInfo]]) -> list[tuple[QueueInfo, list[str]]]:
    """Return each queue with the schemas in which it is paused. `paused_at` is the earliest of these pauses."""
    sums = [
        (
            replace(
                group[0][1],
                paused_at=min((each.paused_at for _, each in group if each.paused_at), default=None),
                counts=tuple(sum_counts({name: each.counts for name, each in group})),
            ),
            [name for name, each in group if each.paused_at],
        )
        for group in group_across_schemas(by_schema, attrgetter("name", "table"))
    ]
    return sorted(sums, key=lambda pair: (pair[0].name, pair[0].table or ""))


def sum_failures(by_schema: Mapping[str, Iterable[FailureSummary]]) -> list[SharedFailure]:
    """Return the failure groups, latest first."""
    groups = group_across_schemas(by_schema, FAILURE_KEY)
    for group in groups:
        group.sort(key=lambda pair: _failed_at(pair[1]), reverse=True)
    return shared_failures(groups, [group[0][1].latest for group in groups])


def shared_failures(
    groups: Iterable[Sequence[tuple[str, FailureSummary | FailureGroup]]], latest: Iterable[JobRecord]
) -> list[SharedFailure]:
    """Return the sum of each group, latest first. A group starts with the schema that has its `latest` job."""
    sums: list[SharedFailure] = []
    for group, record in zip(groups, latest, strict=True):
        newest = group[0][1]
        count = sum(each.count for _, each in group)
        first = min((each.first for _, each in group if each.first), default=None)
        cause = FAILURE_KEY(newest)
        schemas = tuple(name for name, _ in group)
        compensated = sum(each.compensated for _, each in group)
        sums.append(
            SharedFailure(
                *cause,
                count,
                first,
                newest.last,
                record,
                compensated,
                half_done=sum(each.half_done for _, each in group),
                errors_differ=_errors_differ([each for _, each in group]),
                compensations=frozenset(phase for _, each in group for phase in each.compensations),
                schemas=schemas,
            )
        )
    return sorted(sums, key=_failed_at, reverse=True)


def _errors_differ(parts: Sequence[FailureSummary | FailureGroup]) -> bool | None:
    answers = {each.errors_differ for each in parts}
    if True in answers or len({each.compared_error for each in parts} - {None}) > 1:
        return True
    return None if None in answers else False


def _failed_at(failure: FailureSummary) -> datetime:
    return failure.last or failure.latest.created_at


def sum_limits(by_schema: Mapping[str, Iterable[LimitInfo]]) -> list[tuple[LimitInfo, list[str]]]:
    """Return each limit with its schemas. A limit whose values differ between schemas is listed once for each value."""
    sums = [
        (replace(group[0][1], running=sum(each.running for _, each in group)), [name for name, _ in group])
        for group in group_across_schemas(by_schema, lambda limit: replace(limit, running=0))
    ]
    return sorted(sums, key=lambda pair: pair[0].name)


def sum_results(by_schema: Mapping[str, BulkResult]) -> BulkResult:
    """Return the numbers of a bulk change. The result has ids only if there is one schema."""
    results = list(by_schema.values())
    if len(results) == 1:
        return results[0]
    return BulkResult(
        sum(each.count for each in results),
        sum(each.conflicts for each in results),
        sum(each.unknown for each in results),
        refused=sum(each.refused for each in results),
        half_done=sum(each.half_done for each in results),
        causes=sum_causes(cause for each in results for cause in each.causes),
        descendants=sum(each.descendants for each in results),
        waiting_parents=sum(each.waiting_parents for each in results),
        successors=sum(each.successors for each in results),
    )


def sum_workers(by_schema: Mapping[str, Iterable[WorkerInfo]]) -> list[WorkerInfo]:
    """Return each worker once, with its last heartbeat, and the jobs that it runs in all schemas."""
    sums: list[WorkerInfo] = []
    for group in group_across_schemas(by_schema, attrgetter("name")):
        workers = [each for _, each in group]
        running = sum((Counter(each.running) for each in workers), Counter[str]())
        queues = {queue: slots for each in workers for queue, slots in each.queues.items()}
        # A database's schemas share one heartbeat, so this can't add them up.
        hung = {name: count for each in workers for name, count in each.hung.items()}
        latest = max(workers, key=lambda each: (each.seen_at, not each.is_alive))  # one schema may show that it died
        sums.append(replace(latest, queues=queues, running=dict(running), hung=hung))
    return sorted(sums, key=attrgetter("name"))
