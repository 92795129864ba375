"""Input that is far too large is refused, before it fills the memory."""

# contract: E1, O1, O2

import sys
from pathlib import Path

import pytest

from rowlock import App
from rowlock.admin import filters
from rowlock.errors import ArgumentError
from rowlock.model.jobs import job as job_module
from support.zygote import run_python

PROGRAM = """
import asyncio, itertools, resource
from rowlock import App
from rowlock.errors import ArgumentError

app = App("sqlite:///shop.db", max_attempts=1, timeout=30)

@app.job(name="mail")
def mail(order: int) -> None: ...

app.migrate()
with open("/proc/self/statm") as sizes:
    cap = int(sizes.read().split()[0]) * resource.getpagesize() + 2**30
resource.setrlimit(resource.RLIMIT_AS, (cap, cap))
text = "k" * 200_000_000
for limit, call in [
    ("1,024", lambda: app.jobs.get(job="mail", key=text)),
    ("1,024", lambda: app.jobs.cancel(key=text)),
    ("100,000", lambda: app.jobs.get(job=text, key="k")),
    ("100,000", lambda: app.jobs.list(lock=text)),
    ("10,000,000", lambda: app.jobs.cancel(ids=range(1, 10**12))),
    ("10,000,000", lambda: app.jobs.replay(ids=range(1, 10**30))),
    ("10,000,000", lambda: app.queues.purge("outbox", ids=range(10**12))),
    ("1,000,000", lambda: mail.enqueue_many(range(10**12))),
    ("1,000,000", lambda: mail.enqueue_many(itertools.count())),
    ("1,000,000", lambda: asyncio.run(app.aenqueue_many(itertools.repeat(mail.prepare(1))))),
]:
    try:
        call()
    except ArgumentError as error:
        assert limit in str(error), error
    else:
        raise SystemExit(f"The limit of {limit} has no effect.")
assert not app.jobs.list().items
"""


@pytest.mark.rest
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the cap on memory")
def test_oversized_input_is_refused_under_a_cap_on_memory(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(PROGRAM)
    process = run_python("shop.py", folder=tmp_path, timeout=240)
    assert process.returncode == 0, process.stderr


def test_input_at_the_limits_is_accepted(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_module, "MAX_CALLS", 3)
    monkeypatch.setattr(filters, "MAX_IDS", 3)

    @app.job(name="mail", max_attempts=1, timeout=30)
    def mail(order: int) -> None: ...

    for kind in list, iter:
        with pytest.raises(ArgumentError, match="Split them"):
            mail.enqueue_many(kind(range(4)))
        ids = [each.id for each in mail.enqueue_many(kind(range(3)))]
        assert app.jobs.cancel(ids=ids).count == 3
    assert len(app.jobs.list().items) == 6
    id = mail.using(key="k" * 1_024).enqueue(1).id
    assert app.jobs.get(job="mail", key="k" * 1_024).id == id
