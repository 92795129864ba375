"""A job that continues as new, and a sender whose signals race with its continuations and with its end."""

import time

from rowlock import Context, Signal
from rowlock.errors import NotFound, SignalTimeout
lazy from chaos.producer import Producer

say = Signal[str]("say")


def chat(ctx: Context, item: str, heard: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Take two signals in each run. End after two runs or after a silence, whatever is still unread."""
    for turn in range(2):
        try:
            heard += (ctx.wait_signal(f"hear {turn}", say, timeout=1),)
        except SignalTimeout:
            return heard
    if ctx.run_number < 2:
        ctx.continue_as_new(item, heard)
    return heard


def talk(p: Producer) -> None:
    """Start the job if needed, then signal it. The commit of some signals is late."""
    item = next(p.ids)
    job = p.app.declared_jobs["steps.chat"].using(key=item)
    for count in p.random.sample([1, 1, 1, 3, 3], 5):  # three leave one unread at the end of a run
        values = [next(p.ids) for _ in range(count)]
        job.enqueue(item)
        try:
            with p.engine.begin() as connection:
                ids = [job.using(connection).signal(say, value) for value in values]
                time.sleep(p.random.choice([0, 0, p.config.transaction_seconds]))
        except NotFound:
            continue
        for value, id in zip(values, ids, strict=True):
            p.log.write("said", item=item, value=value, job_id=id)
        time.sleep(p.random.choice([0, 0, 0.1, 0.6]))
