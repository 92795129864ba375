"""The verdict on some programs: the broken rules, and how many cases each rule has met."""

from programs.history import History
from programs.rules import RULES


class Report:
    def __init__(self, dialect: str) -> None:
        self.dialect = dialect
        self.cases = {rule.__name__: 0 for rule in RULES}
        self.failures: list[str] = []

    def judge(self, seed: int, history: History) -> None:
        for rule in RULES:
            try:
                cases = list(rule(history))
            except Exception as error:
                error.add_note(f"The program has the seed {seed}.")
                raise
            self.cases[rule.__name__] += len(cases)
            if violations := [evidence for has_held, evidence in cases if not has_held]:
                self.failures.append(
                    f"Seed {seed} breaks {rule.__name__}: {violations[0]}\n"
                    f"  PYTHONPATH=tests .venv/bin/python -m programs {seed} --database={self.dialect} --trace"
                )
