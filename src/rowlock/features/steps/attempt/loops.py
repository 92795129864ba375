"""Stop a loop whose steps now get other items. A loop is the steps whose names differ only in their digits.

Nothing says which argument is the item. An amount may be read anew, a token may rotate, and a deploy may edit a text.
So a changed argument counts only if the step hasn't kept its item, and then:

- an id counts if the neighbouring step gets a different one;
- a text counts if it has moved to another step.

The item is an argument that differs among the steps, and stands in their names or comes first in the call. A counter
fits that too, so `Loop._has_kept_item` trusts it less.
"""

import re
from collections.abc import Collection, Mapping
from typing import NamedTuple
from uuid import UUID

from rowlock.features.steps.attempt.digests import RECORD, TEXT, Digests
from rowlock.features.steps.attempt.exits import Exit

_NUMBER = re.compile("[0-9]+")
_WAY_OUT = (
    "Steps with a number in their name are compared. If the change is harmless, replay the job with --force. Otherwise "
    "replay it with --restart, which repeats every step. Then fix the code under ctx.patched, and keep the old code "
    "under `else:`. Read a loop's list in a step, name each step after its item, and pass it that item. Read other "
    "changing values inside the step's function."
)


class Round(NamedTuple):
    """One call of a loop, with the arguments that an earlier attempt has given it, and those that it gets now."""

    name: str
    before: Digests
    now: Digests
    values: Mapping[str, object]
    """The plain values behind `now`."""
    is_saved: bool = True
    returned_none: bool = False

    def changed_ids(self) -> list[str]:
        """Return the places that now have another id."""
        changed = self.before.items() - self.now.items()
        return sorted(place for place, digest in changed if self.now.get(place, TEXT)[0] == digest[0] != TEXT)

    def kept_apart_from(self, other: Digests) -> list[str]:
        """Return the places where this call has kept an argument that the other lacks."""
        return [place for place, _ in (self.before.items() & self.now.items()) - other.items()]

    def is_named_after(self, place: str) -> bool:
        """Return whether this argument is a number of the call's name, or a text with that number."""
        value = self.values.get(place)
        if type(value) is int:
            return value in map(int, _NUMBER.findall(self.name))
        text = str(value)
        return type(value) in (str, UUID) and _NUMBER.search(text) is not None and text in self.name

    def passes_first(self, place: str, other_place: str) -> bool:
        """Return whether an argument comes before another one in the call."""
        return next(each for each in self.now if each in (place, other_place)) == place


class Loop:
    """The calls of one loop that an attempt has come to. Each takes constant time, because a loop can have 10,000."""

    def __init__(self, exit: Exit) -> None:
        self._exit = exit
        self._first_values: Mapping[str, object] = {}
        self._previous: Round | None = None
        self._is_single = True
        self._left: dict[tuple[str, str], Round] = {}
        """The call that no longer gets a value, by that value's place and digest."""
        self._arrived: dict[tuple[str, str], Round] = {}
        self._doubts: dict[str, str] = {}
        """The findings among saved steps without results, by place. They are harmless if no item is missing."""

    def compare(self, call: Round) -> None:
        """Note a call. End the attempt, now or in `settle`, if it has lost its item or has got another call's."""
        self._first_values = self._first_values or call.values
        if call.before != call.now:
            self._note_moves(call)
        if call.now:
            if (previous := self._previous) is not None:
                self._is_single = False
                self._check_ids(previous, call)
                self._check_ids(call, previous)
            self._previous = call

    def settle(self) -> None:
        """End the attempt for what later calls could have explained. Call this before new work, and at the end."""
        if self._is_single and (call := self._previous) is not None and call.is_saved:
            for place in call.changed_ids():
                if call.before[place][0] == RECORD:
                    is_other_item = not self._has_kept_item(call, call, {}, place)
                else:  # with a higher number, such as in "upload_s3", it isn't the first step of a loop
                    is_other_item = len(call.before) == 1 and any(int(it) < 2 for it in _NUMBER.findall(call.name))
                if is_other_item:
                    self._exit.refuse_unless_forced(f"{_another_id(call)} {_WAY_OUT}")
        for place, why in self._doubts.items():
            if any(value[0] == place and value not in self._arrived for value in self._left):
                self._exit.refuse_unless_forced(f"{why} {_WAY_OUT}")
        self._doubts.clear()

    def _note_moves(self, call: Round) -> None:
        left = call.before.items() - call.now.items()
        arrived = call.now.items() - call.before.items()
        self._left.update(dict.fromkeys(left, call))
        self._arrived.update(dict.fromkeys(arrived, call))
        for value in sorted(each for each in left | arrived if each in self._left and each in self._arrived):
            source = self._left[value]
            target = self._arrived[value]
            place, _ = value
            is_apart = any(
                self._has_kept_item(call, other, digests, place, has_moved=True)
                for call, other, digests in ((source, target, target.now), (target, source, source.before))
            )
            if (source.is_saved or target.is_saved) and not is_apart:
                why = f"Step {target.name!r} now gets the item that step {source.name!r} had."
                self._report(place, why, (source, target))

    def _check_ids(self, call: Round, neighbour: Round) -> None:
        for place in call.changed_ids() if call.before and call.before != call.now else ():
            is_own = neighbour.now.get(place, call.now[place]) != call.now[place]
            if is_own and not self._has_kept_item(call, neighbour, neighbour.now, place):
                self._report(place, _another_id(call), (call,))

    def _has_kept_item(
        self, call: Round, other: Round, others: Digests, changed: str, *, has_moved: bool = False
    ) -> bool:
        """Return whether a call still has its item, which tells it from `others`, so that `changed` isn't that item."""
        sort = (call.before.get(changed) or call.now[changed])[0]
        for place in call.kept_apart_from(others):
            is_first = call.passes_first(place, changed)
            is_in_name = call.is_named_after(place) and (not other.values or other.is_named_after(place))
            start = self._first_values.get(place)
            if sort == TEXT:
                is_item = True
            elif start == 0:  # a counter. A new UUID after it is usual, and can't be told from another item
                is_item = is_first and type(call.values.get(changed)) is UUID and not has_moved
            elif start == 1:  # a counter, or the first id of a table
                is_item = (is_first or is_in_name) and sort != RECORD and not has_moved
            else:
                is_item = is_in_name or (is_first and (sort != RECORD or call.now[place][0] == RECORD))
            if is_item:
                return True
        return False

    def _report(self, place: str, why: str, calls: Collection[Round]) -> None:
        if not all(call.returned_none for call in calls):
            self._exit.refuse_unless_forced(f"{why} {_WAY_OUT}")
        self._doubts.setdefault(place, why)


def loop_of(name: str) -> str | None:
    """Return what the names of a loop's steps have in common, or None if this name has no number."""
    loop, numbers = _NUMBER.subn("0", name)
    return loop if numbers else None


def _another_id(call: Round) -> str:
    return f"Step {call.name!r} now gets another id or number than in an earlier attempt."
