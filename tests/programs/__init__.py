"""Random programs: combinations of options, handlers' outcomes and operators' actions, against the docs' promises.

A seed draws a program (`drawing.py`), which is plain data (`program.py`). `runner.py` runs it on the test kit, with the
jobs of `handlers.py` and the actions of `operating.py`. Those only record what happens (`history.py`). Afterwards,
`rules.py` judges the history. One job runs at a time, so a seed repeats its failure. Races and crashes are left to the
chaos run.

To add a feature, add its class to `program.py`, draw it, and give it a `case` in the handler or the operator. Then
write a rule for its promise, and see with `python -m programs 0 50` that the rule meets cases.

A change to the drawing gives every seed another program. So a bug that a seed has found needs a test of its own.
"""
