"""A program as data: its job declarations, what their handlers do, and what happens around them."""

from dataclasses import dataclass
from typing import Any, Literal

QUEUES = ("default", "other")
CONCURRENCY_LIMIT = "one"
RATE_LIMIT = "rate"
STARTS_PER_MINUTE = 3
LONGEST_WAIT_S = 4_000
"""No delay, expiry, signal timeout or deadline is longer."""


@dataclass(frozen=True)
class Program:
    declarations: list[Declaration]
    actions: list[Action]


@dataclass(frozen=True)
class Declaration:
    name: str
    is_async: bool
    options: dict[str, Any]
    """The options of `app.job`."""


@dataclass(frozen=True)
class Call:
    """A call of a declared job. Its number is the job's argument, by which the handler finds the script."""

    number: int
    declaration: Declaration
    options: dict[str, Any]
    """The options of `using`."""
    script: list[Instruction]

    def __repr__(self) -> str:
        return f"Call({self.number}, {self.declaration.name}, {self.options}, {self.script})"

    def chain(self) -> list[int]:
        """Return this call's number, and those of the calls with which its job continues as new."""
        match self.script:
            case [*_, ContinueAsNew(call)]:
                return [self.number, *call.chain()]
            case _:
                return [self.number]

    def children(self) -> list[Call]:
        return [call for line in self.script if isinstance(line, Children) for call in line.calls]

    def descendants(self) -> list[Call]:
        """Return all calls that a parent of this one can have to wait for, besides this one."""
        direct = self.children()
        direct += [line.call for line in self.script if isinstance(line, JoinBatch | AddCompensation | ContinueAsNew)]
        return [each for call in direct for each in (call, *call.descendants())]

    def shares_key_with(self, other: Call) -> bool:
        is_same_job = self.declaration is other.declaration
        return is_same_job and "key" in self.options and self.options["key"] == other.options.get("key")


class Instruction:
    """A line of a handler."""


class Action:
    """Something that happens outside of the handlers."""


@dataclass(frozen=True)
class Enqueue(Instruction, Action):
    call: Call


@dataclass(frozen=True)
class OpenBatch(Instruction, Action):
    callback: Call
    members: list[Call]


# --- only in handlers ---


@dataclass(frozen=True)
class Raise(Instruction):
    """An exception for the first `times` attempts that get here."""

    what: Literal["error", "dead", "snooze"]
    times: int = 1


@dataclass(frozen=True)
class Meanwhile(Instruction):
    """An operator's action that comes while the handler is at this line."""

    action: Action


@dataclass(frozen=True)
class JoinBatch(Instruction):
    call: Call


@dataclass(frozen=True)
class Step(Instruction):
    failures: int


@dataclass(frozen=True)
class Write(Instruction):
    """A row for the ledger, in `ctx.transaction`."""


@dataclass(frozen=True)
class Sleep(Instruction):
    seconds: int


@dataclass(frozen=True)
class WaitForSignal(Instruction):
    timeout: int


@dataclass(frozen=True)
class Children(Instruction):
    calls: list[Call]
    return_exceptions: bool


@dataclass(frozen=True)
class AddCompensation(Instruction):
    call: Call


@dataclass(frozen=True)
class PointOfNoReturn(Instruction):
    pass


@dataclass(frozen=True)
class CancelAfter(Instruction):
    seconds: int


@dataclass(frozen=True)
class ContinueAsNew(Instruction):
    call: Call


# --- only outside of handlers ---


@dataclass(frozen=True)
class Drain(Action):
    limit: int = 500


@dataclass(frozen=True)
class Advance(Action):
    seconds: int


@dataclass(frozen=True)
class Sweep(Action):
    after_seconds: int


@dataclass(frozen=True)
class Pause(Action):
    """A pause of a queue, or a concurrency limit of 0."""

    name: str


@dataclass(frozen=True)
class ResumeAll(Action):
    pass


@dataclass(frozen=True)
class ChangeJob(Action):
    """A cancel, a replay or the like. Ids aren't known in advance, so `index` picks among the jobs that suit."""

    verb: str
    index: int
    force: bool
