"""Steps: let a job go on where it stopped, and wait for a time, a signal or its children without a slot.

`feature.py` explains the design. This is the map.

In the handler's task or thread, below `attempt/`, each question has one owner:

    runner.py       What does a method of `ctx` do, and in which sequence?
    turns.py        Which parallel step may run now?
    gate.py         May a step do new work, or must the attempt end first?
    order.py        Is the handler back where its earlier attempts were?
    arguments.py    Which steps have their arguments compared? `digests.py` reads those.
    loops.py        Does a loop's step now get another item?
    missed.py       Does the handler go on without a saved result, or without a patch?
    tasks.py        Can one of its tasks still come to a saved step?
    position.py     Is the handler surely repeating, when it writes outside of a step?
    calls.py        What did a step's function return, and is its error final?
    waits.py        Is a sleep, a signal or a set of children still awaited?
    markers.py      What do a compensation, a patch, the point of no return and a deadline save?
    journal.py      Which rows are saved?
    run_notes.py    Which calls have begun, and which checks has an operator overruled?
    failures.py     Which failures are still unsaved, and which does a replay retry?
    reactions.py    Which steps may be reactions to a failure?
    statements.py   How does a statement get through an outage?
    exits.py        Why does the attempt end?
    ending.py       What is the outcome, once the handler has ended?

On the worker's loop, `waker.py` makes waiting jobs due, and `compensator.py` runs the compensations of sagas.
`writes.py` saves the enqueues, signals and cancels between steps, which `write_kinds.py` describes.
`notes.py` has the rows that are no steps.
`operations.py` and `inspection.py` serve callers and operators. `answers.py` finds the wait that a signal answers.
`rows.py` says what the rows hold.

These must stay true:

1. A step returns its result only after its checkpoint has committed, and every write checks the attempt's claim.
   Only the notes that prove a caller's commit are added and deleted without that check.
2. A saved step never runs again, unless an operator asks for that.
3. New work begins only behind `Gate.go_on`, so a check there comes before any effect.
   A write between steps is no such work, and has its own check in `writes.py`.
4. Once `Exit` has a reason, no step begins, whatever the handler catches.
5. An operation can run again after a database error, so it changes memory only after its statement has succeeded.
6. The order in which parallel steps end isn't saved, so no rule depends on it.
7. Workers of the previous release read these rows, and refuse a kind or a status that they don't know.
8. A check compares only what an earlier attempt has saved. A row without digests, as that release writes it, passes.
"""
