"""Draw the program of a seed."""

import itertools
from collections import defaultdict
from random import Random
from typing import Any, Literal

from programs import program as p

Role = Literal["independent", "member", "callback", "child", "compensation"]

JOB_OPTIONS = {  # the probability of each, and its values
    "lock": (0.35, ["A", "A", "A", "B"]),
    "limit": (0.25, [p.CONCURRENCY_LIMIT, p.RATE_LIMIT]),
    "expires": (0.15, [100, p.LONGEST_WAIT_S]),
    "dedupe_for": (0.25, [3_600]),
    "keep_result": (0.5, [3_600]),
    "drop_arguments": (0.1, [True]),
    "max_attempts": (0.4, [1]),
}
MAX_INSTRUCTIONS = (4, 2, 1, 0)
"""By a call's depth. The last keeps a program finite."""

# The numbers are weights.
INSTRUCTIONS = {"error": 2, "dead": 1.5, "snooze": 0.5, "enqueue": 0.7, "join": 2, "batch": 0.3}
WORKFLOW_INSTRUCTIONS = {
    "step": 2,
    "write": 1,
    "sleep": 2,
    "wait": 1,
    "children": 5,
    "compensation": 2,
    "point": 1,
    "deadline": 1,
    "continue": 1,
    "meanwhile": 2,
}
ACTIONS = {"enqueue": 13, "batch": 5, "drain": 27, "advance": 10, "sweep": 4, "intervention": 41}
INTERVENTIONS = {
    "cancel": 4,
    "replay": 4,
    "restart": 1,
    "purge": 1.5,
    "rerun": 0.7,
    "run_now": 0.7,
    "update": 0.5,
    "signal": 1,
    "damage": 0.6,
    "pause": 1.6,
    "resume": 0.7,
}


def draw(seed: int) -> p.Program:
    return _Drawing(seed).program()


class _Drawing:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.numbers = itertools.count(1)
        # Each program leaves some features out, and doubles others. In an even mix, rare ones would hardly ever meet.
        self.emphasis: dict[str, int] = defaultdict(lambda: self.random.choice([0, 1, 1, 2]))
        self.declarations = [self.declaration(index) for index in range(4)]

    def has(self, feature: str, probability: float) -> bool:
        return self.random.random() < probability * self.emphasis[feature]

    def pick(self, weights: dict[str, float]) -> str:
        # The small addend leaves a choice to a program that has left all of these out.
        emphasized = [weight * self.emphasis[name] + 0.001 for name, weight in weights.items()]
        return self.random.choices(list(weights), emphasized)[0]

    def program(self) -> p.Program:
        first = [p.Enqueue(self.call("independent", 0)) for _ in range(2)]
        later = [self.action() for _ in range(self.random.randint(10, 24))]
        return p.Program(self.declarations, [*first, *later])

    def declaration(self, index: int) -> p.Declaration:
        options: dict[str, Any] = {}
        for name, (probability, values) in JOB_OPTIONS.items():
            if self.has(name, probability):
                options[name] = self.random.choice(values)
        if "lock" in options and self.random.random() < 0.6:
            options["ordered"] = True
        if index == 0 and self.has("transactional", 0.5):  # only one, because it can't take steps
            options["transactional"] = True
        return p.Declaration(f"job{index}", self.has("async", 0.4), options)

    def call(self, role: Role, depth: int) -> p.Call:
        candidates = self.declarations
        if role == "compensation":  # it can't expire. If all jobs do, the program meets that refusal.
            candidates = [each for each in candidates if "expires" not in each.options] or candidates
        declaration = self.random.choice(candidates)
        options = self.call_options(declaration, role, depth)
        return p.Call(next(self.numbers), declaration, options, self.script(declaration, role, depth))

    def call_options(self, declaration: p.Declaration, role: Role, depth: int) -> dict[str, Any]:
        options: dict[str, Any] = {}
        is_ordered_child = role == "child" and "ordered" in declaration.options
        refuses_key = is_ordered_child or role in {"callback", "compensation"}
        if not refuses_key and self.has("key", 0.35):
            # Deep calls have keys of their own, so that few jobs wait for their own ancestor.
            options["key"] = self.random.choice("aab" if depth < 2 else "ccd")
        if "key" in options and role == "independent" and self.has("debounce", 0.4):
            options["debounce"] = 20
        elif role != "compensation" and self.has("delay", 0.15):
            options["delay"] = 50
        if self.has("queue", 0.2):
            options["queue"] = p.QUEUES[1]
        if self.has("priority", 0.2):
            options["priority"] = self.random.choice([1, 200])
        return options

    def batch(self, depth: int) -> p.OpenBatch:
        members = [self.call("member", depth) for _ in range(self.random.randrange(4))]
        return p.OpenBatch(self.call("callback", max(2, depth)), members)

    def script(self, declaration: p.Declaration, role: Role, depth: int) -> list[p.Instruction]:
        weights = _allowed_instructions(declaration, role)
        names = [self.pick(weights) for _ in range(self.random.randint(0, MAX_INSTRUCTIONS[depth]))]
        if "compensation" in weights and depth < 2 and self.has("saga", 0.2):
            # Chance alone seldom puts a decision, or time for a cancel, after a compensation.
            beginning = ["compensation"] * self.random.randint(1, 2)
            ending = self.random.choice([["dead"], ["wait"], ["deadline", "wait"]])
            names = [*beginning, *names, *ending]
        if "continue" in names:
            names = names[: names.index("continue") + 1]
        return [self.instruction(name, declaration, role, depth + 1) for name in names]

    def instruction(self, name: str, declaration: p.Declaration, role: Role, depth: int) -> p.Instruction:
        """Draw the details of an instruction. `depth` is that of the calls that it makes."""
        makers = {
            "error": lambda: p.Raise("error", times=self.random.randint(1, 2)),
            "dead": lambda: p.Raise("dead"),
            "snooze": lambda: p.Raise("snooze"),
            "enqueue": lambda: p.Enqueue(self.call("independent", depth)),
            "join": lambda: p.JoinBatch(self.call("member", depth)),
            "batch": lambda: self.batch(depth),
            "step": lambda: p.Step(failures=self.random.randint(0, 2)),
            "write": p.Write,
            "sleep": lambda: p.Sleep(60),
            "wait": lambda: p.WaitForSignal(3_000),
            "children": lambda: self.children(depth),
            "compensation": lambda: p.AddCompensation(self.call("compensation", max(2, depth))),
            "point": p.PointOfNoReturn,
            "deadline": lambda: p.CancelAfter(self.random.choice([30, 3_000])),
            "continue": lambda: self.continuation(declaration, role, depth),
            "meanwhile": lambda: p.Meanwhile(self.intervention()),
        }
        return makers[name]()

    def children(self, depth: int) -> p.Children:
        calls = [self.call("child", depth) for _ in range(self.random.randint(1, 2))]
        return p.Children(calls, return_exceptions=self.random.random() < 0.4)

    def continuation(self, declaration: p.Declaration, role: Role, depth: int) -> p.ContinueAsNew:
        return p.ContinueAsNew(p.Call(next(self.numbers), declaration, {}, self.script(declaration, role, depth)))

    def action(self) -> p.Action:
        makers = {
            "enqueue": lambda: p.Enqueue(self.call("independent", 0)),
            "batch": lambda: self.batch(1),
            "drain": lambda: p.Drain(self.random.choice([1, 2, 4, 200])),
            "advance": lambda: p.Advance(self.random.choice([25, 70, 70, p.LONGEST_WAIT_S])),
            "sweep": lambda: p.Sweep(self.random.choice([3 * 3_600, 8 * 86_400])),
            "intervention": self.intervention,
        }
        [name] = self.random.choices(list(ACTIONS), list(ACTIONS.values()))
        return makers[name]()

    def intervention(self) -> p.Action:
        verb = self.pick(INTERVENTIONS)
        if verb == "pause":
            return self.pause()
        if verb == "resume":
            return p.ResumeAll()
        force = verb in {"cancel", "purge", "replay"} and self.has("force", 0.15)
        return p.ChangeJob(verb, self.random.randrange(12), force)

    def pause(self) -> p.Pause:
        has_limit = any(each.options.get("limit") == p.CONCURRENCY_LIMIT for each in self.declarations)
        if has_limit and self.random.random() < 0.7:
            return p.Pause(p.CONCURRENCY_LIMIT)
        return p.Pause(self.random.choice(p.QUEUES))


def _allowed_instructions(declaration: p.Declaration, role: Role) -> dict[str, float]:
    weights = dict(INSTRUCTIONS)
    if "transactional" not in declaration.options:
        weights |= WORKFLOW_INSTRUCTIONS
    is_allowed = {
        "join": role in {"member", "child"},
        "compensation": role != "compensation",
        "point": role == "independent",
        "continue": role != "callback",
    }
    return {name: weight for name, weight in weights.items() if is_allowed.get(name, True)}
