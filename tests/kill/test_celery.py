"""Celery's tasks in a real `celery worker`: pools, time limits, crashes, Django, and the move from a broker."""

import json
import os
import random
import re
import secrets
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from datetime import UTC, datetime

import pytest
from celery import Celery
from celery.app.defaults import NAMESPACES
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from kombu import Connection, Exchange, Queue

from rowlock.celery.revocations import ANNOUNCE
from rowlock.errors import DeclarationError
from rowlock.worker.runtime import this_process
from support.django_site import Site
from support.ids import FIRST_JOB_ID
from support.installed import skip_or_fail
from support.kill import is_gone
from support.proxy import Proxy
from support.waiting import BOUND, wait_until

on_sqlite = pytest.mark.databases("sqlite", reason="Y3: the adapter has no SQL of its own")
on_postgresql = pytest.mark.databases("postgresql", reason="Y7: the brokers differ, not the databases")

SHOP = """
from celery import Celery, chord, signals
from celery.exceptions import SoftTimeLimitExceeded
from rowlock.celery import attach

celery = Celery("shop", broker={broker!r}, backend={backend!r}, fixups=[], set_as_current=False)
celery.conf.update(worker_pool={pool!r}, worker_concurrency=2, worker_lost_wait=0.1)
celery.conf.update(task_default_queue={queue!r}, control_exchange={queue!r})
if not os.environ.get("BEFORE_ROWLOCK"):
    attach(celery, app)
task = lambda **options: lambda function: celery.task(name=function.__name__, shared=False, **options)(function)

@task()
def say(what):
    note(what)

@task()
def early():
    hold("early")

@task(acks_late=True)
def late():
    hold("late")
    return "done"

@task(acks_late=True, time_limit=1)
def endless():
    note("endless")
    time.sleep(100)

@task()
def stubborn():
    try:
        hold("stubborn")
    except BaseException as error:
        note(type(error).__name__)
        raise

@task(acks_late=True)
def member(n):
    note("member")
    time.sleep(0.05)
    return n

@task(acks_late=True)
def total(numbers):
    return sum(numbers)
"""


@pytest.fixture
def shop(kill_kit, database, tmp_path, monkeypatch):
    def make(pool="threads", broker="memory://", queue="celery", more="", **settings):
        monkeypatch.setattr("celery._state.default_app", None)
        source = SHOP.format(pool=pool, broker=broker, queue=queue, backend=f"file://{tmp_path}/results")
        (tmp_path / "results").mkdir()
        return kill_kit("import sys", after=source + more, beside=True, **settings)

    return make


def start(kit, *options, url=None):
    command = [sys.executable, "-m", "celery", "-A", f"{kit.name}:celery", "worker", "--loglevel=info", *options]
    return kit._add(command, url, fork=False)


def sidecar_pid(kit):
    [worker] = wait_until(kit.module.app.workers.list)
    return int(this_process.pid_of(worker.name))


def get(result, timeout=BOUND):
    return result.get(timeout=timeout, interval=0.02)


def dead(kit):
    return {job.job: job.error_summary for job in kit.module.app.jobs.list(state="dead").items}


STOP_AFTER_HAND_OVER = """
from celery.worker import state

@signals.worker_init.connect(weak=False)
def stop_before_the_child_answers(sender, **_):
    def maybe_shutdown(check=state.maybe_shutdown):
        if sender.pool._pool and any(job._write_to for job in sender.pool._pool._cache.values()):
            state.should_stop = 0
        check()

    state.maybe_shutdown = maybe_shutdown
"""


@on_sqlite
def test_a_shutdown_waits_for_a_task_that_a_child_has_just_got(shop):  # contract: Y3
    kit = shop("prefork", more=STOP_AFTER_HAND_OVER)
    kit.module.say.delay("once")
    assert start(kit).wait(90) == 0
    assert len(kit.effects("once")) == 1
    assert [job.state for job in kit.module.app.jobs.list(job="say").items] == ["succeeded"]


START_METHOD = """
if "worker" in sys.argv:
    import billiard
    billiard.set_start_method({!r}, force=True)  # "spawn" is its default on macOS
"""
WITHOUT_FORK = {method: START_METHOD.format(method) for method in ("spawn", "forkserver")}
if "pool_start_method" in NAMESPACES["worker"]:  # since Celery 5.7
    WITHOUT_FORK["setting"] = 'celery.conf.worker_pool_start_method = "spawn"'


@on_sqlite
@pytest.mark.parametrize("how", WITHOUT_FORK)
def test_a_pool_that_doesnt_fork_is_refused_with_the_pool_to_use(shop, how):  # contract: Y6
    kit = shop("prefork", more=WITHOUT_FORK[how])
    kit.module.say.delay("done")
    refused = start(kit)
    assert refused.wait(90) != 0
    start(kit, *re.search(r"DeclarationError: .*(--pool) (\w+)\.", refused.stderr).groups())
    kit.wait_for("done")


@on_sqlite
def test_an_embedded_beat_that_doesnt_fork_is_refused(shop, tmp_path):  # contract: Y6
    refused = start(shop(more=WITHOUT_FORK["spawn"]), "--beat", f"--schedule={tmp_path}/beat")
    assert refused.wait(90) != 0
    assert re.search("DeclarationError: .*`celery beat`", refused.stderr)


QUICK_HEARTBEATS = """
if "worker" in sys.argv:
    from rowlock.worker.maintenance import heartbeat
    heartbeat.PAUSE_S = 0.05
"""


@on_sqlite
def test_a_breaking_migration_stops_the_worker_after_its_tasks(shop, engine):  # contract: S1
    kit = shop(more=QUICK_HEARTBEATS)
    kit.module.early.delay()
    worker = start(kit)
    wait_until(lambda: kit.module.app.jobs.list(state="running").items and kit.effects("early"))
    with engine.begin() as conn:
        conn.exec_driver_sql("INSERT INTO rowlock_meta VALUES ('breaking:next', 'done')")
    wait_until(lambda: "'next'" in worker.stderr)
    kit.module.say.delay("too late")
    kit.release("early")
    assert worker.wait(90) == 1
    assert {job.job: job.state for job in kit.module.app.jobs.list().items} == {"early": "succeeded", "say": "pending"}
    assert (late := start(kit)).wait(90) == 1
    assert "'next'" in late.stderr
    assert "Traceback" not in late.stderr


TIDY = """
from signal import SIG_BLOCK, SIG_UNBLOCK, SIGUSR1, pthread_sigmask

signals.task_revoked.connect(lambda signum, **_: note(f"revoked {signum}"), weak=False)

@task()
def defer_the_soft_limit():  # Celery's timer starts before the task does
    pthread_sigmask(SIG_BLOCK, [SIGUSR1])

@task()
def tidy():
    try:
        pthread_sigmask(SIG_UNBLOCK, [SIGUSR1])
        time.sleep(100)
    except SoftTimeLimitExceeded:
        return "tidied"
"""


@on_sqlite
def test_celery_enforces_time_limits_and_a_revoke_passes_its_signal_on(shop):
    # contract: Y3, Y4
    kit = shop("prefork", more=TIDY)
    tasks, worker = kit.module, start(kit, "--concurrency=1")
    get(tasks.defer_the_soft_limit.delay(), 60)
    assert get(tasks.tidy.apply_async(soft_time_limit=0.2), 60) == "tidied"
    with pytest.raises(TimeLimitExceeded):
        get(tasks.endless.apply_async(link_error=tasks.say.si("errback")), 60)
    kit.wait_for("errback")
    for count, (name, raised) in enumerate([("SIGUSR1", "SoftTimeLimitExceeded"), (None, "SystemExit")], 1):
        held = tasks.stubborn.delay()
        kit.wait_for("stubborn", count)
        held.revoke(terminate=True, signal=name)
        kit.wait_for(raised)
        wait_until(lambda count=count: len(tasks.app.jobs.list(state="cancelled", job="stubborn").items) == count)
    wait_until(lambda: all(job.finished_at for job in tasks.app.jobs.list(job=ANNOUNCE).items))
    assert held.state == "REVOKED"
    assert [each.what for each in kit.effects() if each.what.startswith("revoked")] == ["revoked 10", "revoked 15"]
    assert (len(kit.effects("endless")), dead(kit)) == (1, {"endless": "the task exceeded its time limit of 1 s"})
    worker.term()
    assert worker.wait() == 0


def test_a_cancel_terminates_and_revokes_a_running_task_once(shop):
    # contract: Y4
    kit = shop("prefork", more=TIDY)
    tasks, worker = kit.module, start(kit, "--concurrency=1")
    running = tasks.stubborn.delay()
    kit.wait_for("stubborn")
    waiting = tasks.stubborn.apply_async(countdown=3_600)
    tasks.app.jobs.cancel(job="stubborn", state="running")
    wait_until(lambda: tasks.app.jobs.list(state="cancelled").items)
    tasks.app.jobs.cancel(job="stubborn")  # a second announcement of the first cancel would come before this one's
    kit.wait_for("revoked None")
    assert (running.state, waiting.state) == ("REVOKED", "REVOKED")
    assert [each.what for each in kit.effects() if each.what.startswith("revoked")] == ["revoked 15", "revoked None"]
    assert [job.attempt for job in tasks.app.jobs.list(job="stubborn").items] == [0, 1]
    worker.term()
    assert worker.wait() == 0


NOTE_ACCEPTED = """
from celery.worker.request import Request

class NotedRequest(Request):
    def on_accepted(self, pid, time_accepted):
        super().on_accepted(pid, time_accepted)
        note(f"accepted {self.name}")

early.Request = late.Request = NotedRequest
"""


@pytest.mark.parametrize(
    ("dialect", "how"),
    [
        *(("sqlite", how) for how in ("cold shutdown", "kill the sidecar", "kill threads", "kill the drain")),
        *((each, "kill") for each in ("sqlite", "postgresql", "mariadb", "mysql")),
    ],
)
def test_only_a_task_with_acks_late_starts_again(shop, how):
    # contract: Y3
    kit = shop("threads" if how == "kill threads" else "prefork", more=NOTE_ACCEPTED if how == "cold shutdown" else "")
    early, late = kit.module.early.delay(), kit.module.late.delay()
    waiting = kit.module.say.delay("waited")
    worker = start(kit)
    kit.wait_for("early", timeout=60), kit.wait_for("late", timeout=60)
    sidecar = sidecar_pid(kit)
    if how == "cold shutdown":  # it ends only the tasks whose start Celery's main process has heard of
        kit.wait_for("accepted early")
        kit.wait_for("accepted late")
    if how == "kill the drain":
        worker.term()
        wait_until(lambda: "Warm shutdown" in worker.stderr)
        time.sleep(1.5)  # a round of renewals
    if how == "kill the sidecar":
        os.kill(sidecar, 9)
    else:
        worker.signal(signal.SIGQUIT if how == "cold shutdown" else signal.SIGKILL)
    assert worker.wait() != 0 or how == "cold shutdown"
    assert "celery/worker.py" not in worker.stderr  # in a traceback. Those of the crashed jobs don't pass through it
    wait_until(lambda: all(map(is_gone, [sidecar, *(each.pid for each in kit.effects())])))
    kit.release("late")
    start(kit)
    assert (get(late, 60), get(waiting)) == ("done", None)
    wait_until(lambda: dead(kit))
    with pytest.raises(WorkerLostError):
        get(early, 60)
    assert "because it doesn't have acks_late" in dead(kit)["early"]
    assert (len(kit.effects("early")), len(kit.effects("late"))) == (1, 2)
    [job] = kit.module.app.jobs.list(job="late").items
    assert job.attempt == 2  # so the task sees `redelivered`


@pytest.mark.rest
@on_sqlite
def test_a_time_limit_doesnt_count_the_wait_of_a_follow_up(shop, engine):
    # contract: Y10
    more = "signals.task_postrun.connect(lambda **_: note('returned'), weak=False)"
    kit = shop("prefork", more=more)
    tasks = kit.module
    (tasks.early.si().set(time_limit=2) | tasks.say.si("next")).delay()
    (tasks.late.si().set(soft_time_limit=2) | tasks.say.si("next")).delay()
    worker = start(kit)
    kit.wait_for("early", timeout=60), kit.wait_for("late")
    with engine.begin() as connection:
        connection.exec_driver_sql("UPDATE rowlock_job SET priority = priority")
        kit.release("early"), kit.release("late")
        kit.wait_for("returned", 2)
        time.sleep(3)
    wait_until(lambda: dead(kit) or len(kit.effects("next")) == 2)
    assert (dead(kit), "time limit" in worker.stderr) == ({}, False)


@pytest.mark.rest
@on_sqlite
def test_a_hung_process_holds_neither_a_large_message_nor_the_shutdown(shop):
    # contract: Y14
    kit = shop("prefork", more="@task()\ndef large(text): ...", job={"lease_ms": 3_000})
    app, worker = kit.module.app, start(kit)
    kit.module.large.apply_async(["x" * 1_000_000], countdown=3_600)
    get(kit.module.say.delay("started"), 60)
    worker.pause()
    app.jobs.run_now(job="large")
    for expected in (("running", 1), ("pending", 0)):
        wait_until(lambda e=expected: [(job.state, job.attempt) for job in app.jobs.list(job="large").items] == [e])
    worker.resume()
    wait_until(lambda: app.jobs.list(job="large", state="succeeded").items)
    os.kill(sidecar := sidecar_pid(kit), signal.SIGSTOP)
    worker.term()
    assert (worker.wait(20), is_gone(sidecar)) == (1, True)


@pytest.mark.databases("postgresql", reason="Y3: on SQLite, a lease is renewed only after twenty minutes")
def test_a_warm_shutdown_renews_leases_until_the_pool_has_ended(shop):
    # contract: Y3
    kit = shop("prefork", runtime={"shutdown_ms": 100}, job={"lease_ms": 6_000})
    app, running = kit.module.app, kit.module.early.delay()
    worker = start(kit)
    kit.wait_for("early", timeout=60)
    os.kill(sidecar_pid(kit), signal.SIGTERM)  # systemd sends it to every process
    worker.term()
    wait_until(lambda: "Warm shutdown" in worker.stderr)
    kit.module.say.delay("too late")
    [job] = app.jobs.list(job="early").items
    wait_until(lambda: app.jobs.get(job.id).lease_expires_at > job.lease_expires_at)
    kit.release("early")
    assert (worker.wait(), running.state, app.workers.list()) == (0, "SUCCESS", ())
    assert [(each.state, each.attempt) for each in app.jobs.list().items] == [("pending", 0), ("succeeded", 1)]


@on_sqlite
def test_when_a_child_dies_celerys_settings_decide_and_a_lost_lease_kills_it(shop, engine):
    # contract: Y3
    again = "@task(acks_late=True, reject_on_worker_lost=True)\ndef again():\n    hold('again')"
    kit = shop("prefork", more=again)
    late, requeued = kit.module.late.delay(), kit.module.again.delay()
    start(kit)
    for name in ("late", "again"):
        os.kill(kit.wait_for(name, timeout=60)[0].pid, 9)
    with pytest.raises(WorkerLostError):
        get(late, 60)
    second = kit.wait_for("again", 2, timeout=60)[1]
    with engine.begin() as connection:
        connection.exec_driver_sql("UPDATE rowlock_job SET lease_expires_at = claimed_at WHERE job = 'again'")
    wait_until(lambda: is_gone(second.pid))
    kit.release("again")
    assert get(requeued, 60) is None
    assert "signal 9" in dead(kit)["late"]
    [lost] = kit.module.app.jobs.list(state="dead").items
    assert "half done" in kit.module.app.jobs.explain(lost.id).sentence


RECYCLED = """
@task()
def head(n):
    say.delay("tail")

def forking():
    files = [os.path.realpath(f"/proc/self/fd/{each}") for each in os.listdir("/proc/self/fd")]
    is_shared = threading.active_count() > 1 or any("test.db" in each or "rowlock-workers" in each for each in files)
    note("unsafe fork" if is_shared else "fork")

if "worker" in sys.argv:
    os.register_at_fork(before=forking)  # the hooks that are registered later run first
    signals.worker_ready.connect(lambda **_: say.delay("from the main process"), weak=False)
"""


@pytest.mark.sql("postgresql")
@pytest.mark.databases("sqlite", "postgresql", reason="Y3: a fork endangers SQLite's file locks, and any connection")
def test_celery_forks_without_any_thread_or_connection_of_the_sidecar(shop):
    # contract: Y3
    kit = shop("prefork", more=RECYCLED)
    for n in range(4):
        kit.module.head.delay(n)
    worker = start(kit, "--max-tasks-per-child=1")
    kit.wait_for("tail", 4, timeout=90), kit.wait_for("from the main process")
    worker.term()
    assert (worker.wait(), len(kit.effects("fork")) >= 9, kit.effects("unsafe fork")) == (0, True, [])
    assert [(job.state, job.attempt) for job in kit.module.app.jobs.list().items] == [("succeeded", 1)] * 9


@on_sqlite
def test_autoscale_and_the_embedded_beat(shop):
    # contract: Y3
    entry = {"task": "say", "schedule": 0.5, "args": ["tick"]}
    kit = shop("prefork", more=f"celery.conf.beat_schedule = {{'tick': {entry}}}")
    kit.module.early.delay(), kit.module.late.delay()
    worker = start(kit, "--autoscale=3,1", "--beat")
    assert len({kit.wait_for(name, timeout=60)[0].pid for name in ("early", "late", "tick")}) == 3
    kit.release("early"), kit.release("late")
    worker.term()
    assert (worker.wait(), dead(kit)) == (0, {})


SENTRY = """
import logging
import sentry_sdk

class Events(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            values = event.get("exception", {}).get("values")
            note(f"sentry {values[-1]['type'] if values else 'log'} {event['contexts']['trace']['trace_id']}")

class Notes(logging.Handler):
    def emit(self, record):
        note("logged")

if "worker" in sys.argv:
    from sentry_sdk.integrations.celery import CeleryIntegration
    from sentry_sdk.integrations.logging import LoggingIntegration

    integrations = [CeleryIntegration(), LoggingIntegration(event_level=logging.ERROR)]
    options = {"auto_enabling_integrations": False, "traces_sample_rate": 1.0, "release": "1"}
    sentry_sdk.init("http://key@127.0.0.1/1", transport=Events, integrations=integrations, **options)
    logging.getLogger("shop").addHandler(Notes())

@task(throws=(KeyError,))
def fails(expected):
    raise KeyError if expected else ValueError

@task()
def sends():
    logging.getLogger("shop.orders").error("out of stock")
    fails.delay(True), fails.delay(False)
"""


@on_sqlite
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_sentrys_integration_reports_each_error_once_in_the_senders_trace(shop, pool):
    # contract: Y2
    kit = shop(pool, more=SENTRY)
    kit.module.sends.delay()
    worker = start(kit, "--concurrency=1")
    wait_until(lambda: len(kit.module.app.jobs.list(state="dead").items) == 2, 60, kit.story)
    worker.term()
    assert worker.wait() == 0
    events = [each.what.split()[1:] for each in kit.effects() if each.what.startswith("sentry")]
    assert [kind for kind, _ in events] == ["log", "ValueError"]
    assert len({trace for _, trace in events}) == 1
    assert len(kit.effects("logged")) == worker.stderr.count("out of stock") == 1


@pytest.mark.slow
def test_chords_of_a_thousand_tasks_end_under_repeated_kills(shop):
    # contract: Y3
    kit = shop()
    tasks = kit.module
    results = [tasks.chord([tasks.member.s(n) for n in range(50)], tasks.total.s()).delay() for _ in range(20)]
    for done in range(60, 1_000, 100):
        worker = start(kit, "--concurrency=8")
        kit.wait_for("member", done, timeout=120)
        time.sleep(random.random() / 10)
        worker.kill()
    start(kit)
    assert [get(result, 200) for result in results] == [sum(range(50))] * 20
    assert not dead(kit)


# --- the cut-over ----------------------------------------------------------------------------------------------


@pytest.fixture(
    params=[
        # A move reads the held messages of all queues, so these cases take turns.
        pytest.param(("redis://127.0.0.1:6379/13", 6379), id="redis", marks=pytest.mark.xdist_group("redis")),
        pytest.param(("amqp://127.0.0.1:5672//", 5672), id="amqp"),
    ]
)
def broker(request):
    """A broker's URL, and the name of a queue for this test."""
    url, port = request.param
    try:
        socket.create_connection(("127.0.0.1", port), 3).close()
    except OSError:
        skip_or_fail(f"no broker at {url}")
    queue = f"rl_{secrets.token_hex(4)}"
    yield url, queue
    with Connection(url) as connection:
        if url.startswith("redis"):
            client = connection.default_channel.client
            client.delete(queue, *client.keys(f"*{queue}*"))
        else:
            connection.default_channel.queue_delete(queue)
            connection.default_channel.queue_delete(f"{queue}_billing")


def before_rowlock(kit, source):
    command = [sys.executable, "-c", f"from {kit.name} import *\n{source}"]
    env = {**os.environ, "BEFORE_ROWLOCK": "1", "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run(command, env=env, check=True, timeout=120)


@pytest.mark.slow
@on_postgresql
def test_the_cut_over_with_a_live_celery_worker(shop, broker, monkeypatch):
    # contract: Y7
    url, queue = broker
    kit = shop(broker=url, queue=queue)
    tasks = kit.module
    before_rowlock(kit, "(say.si('head') | say.si('tail')).delay(); say.apply_async(('tomorrow',), countdown=86_400)")
    with monkeypatch.context() as patch:
        patch.setenv("BEFORE_ROWLOCK", "1")
        old = start(kit, "--without-mingle")
    kit.wait_for("tail", timeout=60)
    refused = kit.run("celery", "move", url, f"{kit.name}:app")
    assert (refused.wait(60), "Celery workers are still connected" in refused.stderr) == (1, True), refused.stderr
    assert kit.run("celery", "move", url, f"{kit.name}:app", "--queue", f"{queue}_billing").wait(60) == 0
    old.term()
    old.wait(60)
    with Connection(url) as connection:
        connection.Producer().publish("not a task", routing_key=queue)
    before_rowlock(kit, "say.apply_async(('urgent',), priority=6)")
    for expected in ("2 moved, 0 skipped because their jobs exist, 1 left", "0 moved, 0 skipped because"):
        moved = kit.run("celery", "move", url, f"{kit.name}:app")
        assert (moved.wait(60), expected in moved.stderr) == (1, True), moved.stderr
    start(kit)
    kit.wait_for("urgent", timeout=60)
    [later] = tasks.app.jobs.list(state="scheduled").items
    assert json.loads(tasks.app.jobs.payload(later.id))["args"] == ["tomorrow"]


@on_postgresql
def test_a_move_that_is_killed_loses_nothing_and_doubles_nothing(shop, broker):
    # contract: Y7
    url, queue = broker
    kit = shop(broker=url, queue=queue)
    app = kit.module.app
    before_rowlock(kit, "for n in range(20): say.delay(n)")
    dies = f"""
from {kit.name} import *
from rowlock.celery import move
move.PING_S = 0.1
enqueue = app.enqueue_many
seventh = {FIRST_JOB_ID + 6}
app.enqueue_many = lambda calls, **options: enqueue(calls, **options)[0].id == seventh and os.kill(os.getpid(), 9)
celery.rowlock.move({url!r}, (), lambda *_: None)
"""
    assert kit._add([sys.executable, "-c", dies], None, fork=False).wait(60) == -9
    again = kit.run("celery", "move", url, f"{kit.name}:app")
    assert (again.wait(60), "13 moved, 1 skipped" in again.stderr) == (0, True), again.stderr
    assert sorted(json.loads(app.jobs.payload(job.id))["args"][0] for job in app.jobs.list().items) == list(range(20))


@on_sqlite
@pytest.mark.parametrize("broker", [("redis://127.0.0.1:6379/13", 6379)], indirect=True, ids=["redis"])
def test_a_message_that_a_killed_worker_held_moves_to_its_queue(shop, broker, monkeypatch):
    # contract: Y7
    url, queue = broker
    tasks = shop(broker=url, queue=queue).module
    video = Queue(queue, Exchange(queue, type="topic"), "video.#")
    options = {"global_keyprefix": queue}
    tasks.celery.conf.update(task_queues=[video], broker_transport_options=options)
    with Connection(url, transport_options=options) as connection:
        producer = connection.Producer()
        video(producer.channel).declare()
        tasks.say.apply_async(("held",), producer=producer, exchange=queue, routing_key="video.hd")
        video(producer.channel).get()
        producer.channel.qos._delivered.clear()  # a killed worker hands nothing back
    monkeypatch.setattr("rowlock.celery.move.PING_S", 0.01)
    assert tasks.celery.rowlock.move(url, ["another"], lambda *_: None) == ({}, {queue: 1})
    assert tasks.celery.rowlock.move(url, (), lambda *_: None) == ({"moved": 1}, {})
    assert [job.queue for job in tasks.app.jobs.list().items] == [queue]


@on_postgresql
def test_a_move_commits_each_job_whatever_transaction_is_open(shop, broker, engine, monkeypatch):
    # contract: Y7
    url, queue = broker
    kit = shop(broker=url, queue=queue)
    before_rowlock(kit, "say.delay(1)")
    monkeypatch.setattr("rowlock.celery.move.PING_S", 0.01)
    with engine.connect() as connection, kit.module.app.bind(connection):  # as with Django's AUTOCOMMIT=False
        kit.module.celery.rowlock.move(url, (), lambda *_: None)
    assert len(kit.module.app.jobs.list().items) == 1


# --- a broker that another service shares, and what works only with a broker ------------------------------------

only_redis = pytest.mark.parametrize("broker", [("redis://127.0.0.1:6379/13", 6379)], indirect=True, ids=["redis"])


@pytest.fixture(params=[True, pytest.param(False, marks=pytest.mark.slow)], ids=["rowlock", "control"])
def attached(request, monkeypatch):
    """Whether the program calls `attach`. The control shows what the same program does on its old broker."""
    monkeypatch.setenv("BEFORE_ROWLOCK", "" if request.param else "1")
    monkeypatch.setattr("celery._state._tls.current_app", None)
    return request.param


def neighbour(url):
    return Celery("billing", broker=url, fixups=[], set_as_current=False)


def length(url, queue):
    with Connection(url) as connection:
        return connection.default_channel.queue_declare(queue, passive=url.startswith("amqp")).message_count


@pytest.mark.rest
@on_sqlite
def test_another_services_tasks_stay_and_its_tasks_for_us_are_reported(shop, broker, attached, monkeypatch):
    # contract: Y7
    url, queue = broker
    kit, theirs = shop(broker=url, queue=queue), f"{queue}_billing"
    app, check = kit.module.app, ("check", f"{kit.name}:app", "--old-broker", url)
    with neighbour(url) as billing:
        billing.send_task("say", ["paid"], queue=queue)
        billing.send_task("billing.charge", queue=theirs)
    if attached:
        found = kit.run(*check)
        assert (found.wait(60), f"old-broker Queue {queue!r} has 1 task" in found.stderr) == (1, True), found.stderr
        moved = kit.run("celery", "move", url, f"{kit.name}:app")
        assert (moved.wait(60), [job.job for job in app.jobs.list().items]) == (0, ["say"])
        assert (theirs if url.startswith("redis") else "list_queues") in moved.stderr
        assert kit.run(*check).wait(60) == 0
    start(kit, "--without-mingle")
    kit.wait_for("paid", timeout=60)
    assert length(url, theirs) == 1


@pytest.mark.rest
@on_sqlite
def test_a_move_takes_only_known_tasks_or_the_named_queues(shop, broker, monkeypatch):
    # contract: Y7
    url, queue = broker
    move, theirs = shop(broker=url, queue=queue).module.celery.rowlock.move, f"{queue}_billing"
    monkeypatch.setattr("rowlock.celery.move.PING_S", 0.01)
    with neighbour(url) as billing:
        for name in (queue, theirs):
            billing.send_task("billing.charge", queue=name)
    wait_until(lambda: length(url, theirs))
    counts, others = move(url, [theirs], lambda *_: None)
    assert (counts, others[queue]) == ({"moved": 1}, 1)
    with neighbour(url) as billing:
        billing.send_task("say", queue=queue)
    wait_until(lambda: length(url, queue) == 2)
    assert move(url, (), lambda *_: None)[0] == {"moved": 1, "left": 1}


@on_postgresql
def test_with_tenants_a_move_goes_to_the_main_schema(shop, broker, monkeypatch):
    # contract: V3, Y7
    url, queue = broker
    more = """
settings["database"]["default"]["schemas"] = ["acme"]
tenants = App(settings=settings)
of_tenants = Celery("tenants", broker=celery.conf.broker_url, fixups=[], set_as_current=False)
attach(of_tenants, tenants)
"""
    module = shop(broker=url, queue=queue, more=more).module
    monkeypatch.setattr("rowlock.celery.move.PING_S", 0.01)
    with neighbour(url) as old:
        old.send_task("say", queue=queue)
    wait_until(lambda: length(url, queue))
    with closing(module.tenants) as app:
        assert module.of_tenants.rowlock.move(url, [queue], lambda *_: None)[0] == {"moved": 1}
        assert [job.job for job in app.jobs.list(database="default").items] == ["say"]


@pytest.mark.rest
@on_sqlite
def test_a_move_leaves_an_unreadable_held_message(shop, broker, monkeypatch):
    # contract: Y7
    url, queue = broker
    if not url.startswith("redis"):
        pytest.skip("Y7: RabbitMQ requeues held messages by itself")
    move = shop(broker=url, queue=queue).module.celery.rowlock.move
    monkeypatch.setattr("rowlock.celery.move.PING_S", 0.01)
    with neighbour(url) as billing, billing.connection_for_write() as connection:
        billing.send_task("say", queue=queue)
        client, held = connection.default_channel.client, connection.default_channel.unacked_key
        client.hset(held, queue, "no JSON")
        try:
            assert move(url, (), lambda *_: None)[0] == {"moved": 1, "left": 1}
        finally:
            assert client.hdel(held, queue) == 1


SECOND_APPLICATION = """
from celery import current_app, shared_task, signature

if "worker" in sys.argv or "sender" in sys.argv:  # a shared task would reach the applications of later tests
    @shared_task(name="mail")
    def mail():
        note("mail")

@task()
def order():
    queue = celery.conf.task_default_queue
    for is_current in (False, True):
        billing = Celery("billing", broker=celery.conf.broker_url, task_default_queue=queue, set_as_current=is_current)
        billing.send_task("billing.charge", queue=f"{queue}_billing")
        for send in (mail.delay, signature("say", ["mail"]).delay, lambda: current_app.send_task("mail")):
            try:
                send()
            except Exception as error:
                note(type(error).__name__)
"""


@pytest.mark.rest
@on_sqlite
def test_a_second_application_takes_no_task_to_the_old_broker(shop, broker, attached):
    # contract: Y15
    url, queue = broker
    kit = shop(broker=url, queue=queue, more=SECOND_APPLICATION)
    result = kit.module.order.delay()
    start(kit, "--without-mingle")
    program = f"from {kit.name} import *; celery.set_current(); order()"
    web = kit._add([sys.executable, "-c", program, "sender"], None, fork=False)
    assert (web.wait(60), get(result, 60)) == (0, None), web.stderr
    assert len(kit.effects(DeclarationError.__name__)) == (6 if attached else 0)
    kit.wait_for("mail", 6 if attached else 12)
    assert length(url, f"{queue}_billing") == 4


OWN_STRATEGY = """
def collect(task, app, consumer, **_):  # celery-batches takes its messages in this way
    return lambda message, *_, **__: (message.ack(), note("collected"))

@task(Strategy=f"{__name__}:collect")
def clicks(): ...
"""


@pytest.mark.rest
@on_sqlite
@only_redis
def test_a_task_with_its_own_strategy_is_refused(shop, broker, attached):
    # contract: Y6
    kit = shop(broker=broker[0], queue=broker[1], more=OWN_STRATEGY)
    worker = start(kit, "--without-mingle")
    if attached:
        for process in (kit.run("check", f"{kit.name}:app"), worker):
            assert (process.wait(60), "'clicks' has its own Strategy" in process.stderr) == (1, True)
    else:
        kit.module.clicks.delay()
        kit.wait_for("collected", timeout=60)


@pytest.mark.rest
@on_sqlite
@only_redis
def test_events_arrive_or_the_worker_warns(shop, broker, attached):
    # contract: Y12
    url, queue = broker
    kit = shop(broker=url, queue=queue, more=f"celery.conf.event_exchange = '{queue}_events'")
    result, worker = kit.module.say.delay("ran"), start(kit, "-E", "--without-mingle")
    get(result, 60)
    assert ("event_broker" in worker.stderr) == attached
    if not attached:
        with Connection(url) as connection:
            kit.module.celery.events.Receiver(connection).capture(limit=1, timeout=BOUND, wakeup=False)


# --- an outage that outlasts the lease ----------------------------------------------------------------------------

on_servers = pytest.mark.databases("postgresql", "mariadb", "mysql", reason="Y16: SQLite has no network")
OUTAGE = """
celery.conf.task_ignore_result = True  # so only the job knows of a success
app.limit("encoders", concurrency=5)
for name, options in {"brief": {}, "locked": {"lock": "one"}, "limited": {"limit": "encoders"}}.items():
    @celery.task(name=name, shared=False, lazy=False, bind=True, rowlock=options)
    def held(self):
        hold(self.name)
"""


def state_of(kit, name):
    [job] = kit.module.app.jobs.list(job=name).items
    return job.state, job.attempt, job.category


@pytest.mark.rest
@on_servers
def test_an_outage_kills_only_tasks_that_start_again_or_have_a_lock_or_a_limit(shop):
    # contract: Y16
    kit, killed = shop("prefork", more=OUTAGE, job={"lease_ms": 6_000}), ("late", "locked", "limited")
    tasks, pids = kit.module, {}
    with Proxy(kit.url) as proxy:
        start(kit, "--concurrency=6", url=proxy.url)
        for name in ("early", "brief"):
            tasks.celery.tasks[name].apply_async(link_error=tasks.say.si("errback"))
            kit.wait_for(name, timeout=60)
        for name in killed:
            tasks.celery.tasks[name].delay()
            pids[name] = kit.wait_for(name)[0].pid
        start(kit, "--hostname=idle", url=proxy.url)
        wait_until(lambda: len(tasks.app.workers.list()) == 2, 60)
        proxy.mode("reset")
        kit.release("brief")
        wait_until(lambda: all(map(is_gone, pids.values())))
        wait_until(lambda: all(job.lease_expires_at < datetime.now(UTC) for job in tasks.app.jobs.list().items))
        proxy.mode("pass")
        wait_until(lambda: {"locked", "limited"} <= set(dead(kit)), 60, kit.story)
        assert (state_of(kit, "early"), state_of(kit, "brief")) == (("running", 1, None), ("succeeded", 1, None))
        kit.release("early")
        wait_until(lambda: state_of(kit, "early") == ("succeeded", 1, None))
    assert ([len(kit.effects(name)) for name in ("early", "brief")], tasks.app.jobs.list(job="say").items) == (
        [1, 1],
        [],
    )


@pytest.mark.rest
@on_servers
def test_a_worker_that_was_cut_off_takes_its_tasks_back_and_can_still_stop_them(shop):
    # contract: Y16
    kit = shop("prefork", job={"lease_ms": 6_000})
    tasks = kit.module
    chain, stubborn = (tasks.early.si() | tasks.say.si("next")).delay(), tasks.stubborn.delay()
    with Proxy(kit.url) as proxy:
        start(kit, url=proxy.url)
        kit.wait_for("early", timeout=60), kit.wait_for("stubborn")
        proxy.mode("reset")
        start(kit, "--hostname=other")
        wait_until(lambda: len(dead(kit)) == 2, 60)  # to the others, this is a crash
        proxy.mode("pass")
        wait_until(lambda: state_of(kit, "early") == state_of(kit, "stubborn") == ("running", 1, None))
        stubborn.revoke(terminate=True)
        kit.release("early")
        kit.wait_for("next"), kit.wait_for("SystemExit")
        wait_until(lambda: state_of(kit, "early") == ("succeeded", 1, None))
    assert (len(kit.effects("early")), chain.parent.state) == (1, "SUCCESS")


SENDS_IN_OUTAGE = """
from functools import cache

first_try, note_once = cache(time.monotonic), cache(note)
if "worker" in sys.argv:  # each task has waited when it gives up, or is still trying after a lease
    signals.task_postrun.connect(lambda **_: note_once("waited"), weak=False)
    celery.rowlock.publisher.report_wait = lambda *_: time.monotonic() > first_try() + 7 and note_once("waited")

@task(bind=True)
def again(self):
    if not self.request.retries:
        hold("again")
        raise self.retry(countdown=0)
    note("retried")
"""


@pytest.mark.rest
@on_postgresql
def test_a_chain_and_a_retry_outlast_an_outage(shop):
    # contract: Y10, Y16
    kit = shop("prefork", more=SENDS_IN_OUTAGE, job={"lease_ms": 6_000})
    tasks = kit.module
    (tasks.early.si() | tasks.say.si("next")).delay(), tasks.again.delay()
    with Proxy(kit.url) as proxy:
        start(kit, url=proxy.url)
        kit.wait_for("early", timeout=60), kit.wait_for("again")
        start(kit, "--hostname=idle", url=proxy.url)
        wait_until(lambda: len(tasks.app.workers.list()) == 2, 60)
        proxy.mode("reset")
        kit.release("early"), kit.release("again")
        kit.wait_for("waited", 2, timeout=90)
        proxy.mode("pass")
        wait_until(lambda: dead(kit) or {job.state for job in tasks.app.jobs.list().items} == {"succeeded"}, 60)
    assert (dead(kit), [len(kit.effects(name)) for name in ("early", "next", "again", "retried")]) == ({}, [1] * 4)


@pytest.mark.rest
@on_postgresql
def test_time_limits_hold_after_the_lease(shop, engine):
    # contract: Y16
    kit = shop("prefork", job={"lease_ms": 6_000})
    kit.module.early.apply_async(time_limit=9), kit.module.stubborn.delay()
    with engine.begin() as connection:  # in place of a day
        connection.exec_driver_sql("UPDATE rowlock_job SET timeout_ms = 9000 WHERE job = 'stubborn'")
    with Proxy(kit.url) as proxy:
        start(kit, url=proxy.url)
        pids = [kit.wait_for(name, timeout=60)[0].pid for name in ("early", "stubborn")]
        proxy.mode("reset")
        wait_until(lambda: all(map(is_gone, pids)), 60)
        proxy.mode("pass")
        wait_until(lambda: len(dead(kit)) == 2, 60, kit.story)
    assert state_of(kit, "early") == ("dead", 1, "timed_out")


@pytest.mark.slow
@on_sqlite
@only_redis
def test_on_redis_a_task_outlasts_an_outage(shop, broker, monkeypatch):
    # contract: Y16
    monkeypatch.setenv("BEFORE_ROWLOCK", "1")
    with Proxy(broker[0]) as proxy:
        kit = shop("prefork", broker=proxy.url, queue=broker[1])
        result, worker = kit.module.early.delay(), start(kit, "--without-mingle")
        kit.wait_for("early", timeout=60)
        proxy.mode("reset")
        wait_until(lambda: "Connection to broker lost" in worker.stderr)
        kit.release("early")
        assert get(result) is None


# --- Django ------------------------------------------------------------------------------------------------------

CELERY = """
from celery import Celery
from rowlock.celery import attach

celery = Celery("shop", include=["shop.celery_tasks"])
celery.config_from_object("django.conf:settings", namespace="CELERY")
attach(celery)
"""
TASKS = """
import time
from celery import shared_task
from django.db import transaction
from shop.models import Note

@shared_task
def write(text):
    Note.objects.create(text=text)
    return len(text)

@shared_task
def total(numbers):
    return sum(numbers)

@shared_task(bind=True)
@transaction.atomic
def book(self):
    Note.objects.create(text=f"try {self.request.retries}")
    if not self.request.retries:
        raise self.retry(countdown=0)
    # Celery stores RETRY after it has sent the retry. With any broker, this backend lets that overwrite a SUCCESS.
    while self.AsyncResult(self.request.id).state != "RETRY":
        time.sleep(0.05)
"""


@pytest.mark.databases("sqlite", "postgresql", "mariadb", reason="Y1: Django treats MySQL like MariaDB")
def test_a_django_project_without_redis(database, tmp_path, monkeypatch):
    # contract: Y1, Y2
    settings = "del TASKS\nINSTALLED_APPS += ['django_celery_results']\nCELERY_RESULT_BACKEND = 'django-db'\n"
    with Site(tmp_path, database.url, settings=settings + "CELERY_WORKER_CONCURRENCY = 2") as site:
        if database.url.startswith("sqlite"):  # as the guide says, or a write of the starting worker fails an atomic()
            site.configure("DB['OPTIONS']['transaction_mode'] = 'IMMEDIATE'")
        (site.folder / "shop/__init__.py").write_text(CELERY)
        (site.folder / "shop/celery_tasks.py").write_text(TASKS)
        (site.folder / "shop/tasks.py").write_text("")
        assert "rowlock.W" not in site.manage("migrate")
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
        site.start("-m", "celery", "-A", "shop:celery", "worker")
        site.run("""
            import asyncio, pytest
            from celery import chord
            from rowlock.errors import TransactionMisuse
            from shop.celery_tasks import book, total, write

            with pytest.raises(TransactionMisuse), transaction.atomic():
                write.delay("rolled back").get(timeout=5)
            with transaction.atomic():
                write.delay("revoked").revoke()
                result, booked = chord([write.s("a"), write.s("bc")], total.s()).delay(), book.delay()

            async def view():
                return write.delay("from a coroutine")

            results = result, booked, asyncio.run(view())
            assert [each.get(timeout=90, interval=0.05) for each in results] == [3, None, 16]
            assert sorted(texts()) == ["a", "bc", "from a coroutine", "try 1"], texts()
        """)


CASES = """
from asgiref.sync import sync_to_async
from celery import chord
from django.test import TestCase, override_settings
from rowlock.django import app
from rowlock.django.testing import advance, drain
from shop import celery
from shop.celery_tasks import book, total, write
from shop.models import texts

class Cases(TestCase):
    def test_drain(self):
        result = chord([write.s("a"), write.s("bc")], total.s()).delay()
        write.apply_async(("later",), countdown=60)
        write.delay("revoked").revoke()
        drain()
        advance(seconds=1)
        drain()
        self.assertEqual((sorted(texts()), result.get(timeout=5)), (["a", "bc"], 3))
        advance(minutes=2)
        drain()
        self.assertIn("later", texts())

    def test_retry(self):
        book.delay()
        advance(minutes=1)
        drain()
        self.assertEqual(texts(), ["try 1"])

    async def test_coroutine(self):
        write.delay("a")
        self.assertEqual(await sync_to_async(lambda: (drain(), texts()))(), (1, ["a"]))

    def test_other_tasks_setting(self):
        write.delay("before")
        with override_settings(TASKS={"default": {"BACKEND": "rowlock.django.Backend"}}):
            write.apply_async(("inside",), time_limit=7_200)
            self.assertEqual(drain(), 2)
        write.delay("after")
        self.assertEqual((drain(), app.settings.job.timeout_max_ms), (1, 86_400_000))

    @override_settings(CELERY_TASK_ALWAYS_EAGER=True)
    def test_eager(self):
        self.assertEqual((write.delay("a").result, drain()), (1, 0))
"""


@on_sqlite
def test_celerys_tasks_in_djangos_test_case(database, tmp_path):
    # contract: Y1, Y2
    settings = "del TASKS\nINSTALLED_APPS += ['django_celery_results']\nCELERY_RESULT_BACKEND = 'django-db'\n"
    with Site(tmp_path, database.url, settings=settings) as site:
        for name, source in {"__init__": CELERY, "celery_tasks": TASKS, "tasks": "", "cases": CASES}.items():
            (site.folder / f"shop/{name}.py").write_text(source)
        assert "Ran 5 tests" in site.manage("test", "shop.cases")


FIXTURES = """
import pytest
from shop import celery
from shop.celery_tasks import write
from shop.models import texts

pytest_plugins = ["celery.contrib.pytest"]

@pytest.fixture
def celery_app():
    return celery

@pytest.fixture
def celery_worker_parameters():
    return {"perform_ping_check": False}

@pytest.mark.parametrize("text", ["a", "bc"])
def test_worker(transactional_db, celery_worker, text):
    assert (write.delay(text).get(timeout=60, interval=0.02), texts()) == (len(text), [text])

def test_drain_afterwards(db):
    from rowlock.django.testing import drain

    write.delay("a")
    assert drain() == 1
"""


@on_sqlite
def test_celerys_pytest_fixtures_in_a_django_project(database, tmp_path):
    # contract: Y3
    settings = "del TASKS\nCELERY_RESULT_BACKEND = 'cache+memory://'\nDB['TEST'] = {'NAME': 'for_tests.db'}"
    with Site(tmp_path, database.url, settings=settings) as site:
        for name, source in {"__init__": CELERY, "celery_tasks": TASKS, "tasks": "", "test_it": FIXTURES}.items():
            (site.folder / f"shop/{name}.py").write_text(source)
        assert "3 passed" in site.python("-m", "pytest", "-p", "no:cacheprovider", "shop/test_it.py")


@on_sqlite
def test_celerys_command_line_in_a_django_project(database, tmp_path):
    # contract: Y4
    with Site(tmp_path, database.url, settings="del TASKS") as site:
        setup = "import os\nos.environ.setdefault('DJANGO_SETTINGS_MODULE', 'settings')\n"
        (site.folder / "shop/__init__.py").write_text(setup + CELERY)
        (site.folder / "shop/celery_tasks.py").write_text(TASKS)
        (site.folder / "shop/tasks.py").write_text("")
        site.run("from shop.celery_tasks import write; write.delay('a')", migrate=True)
        assert "Purged 1 message" in site.python("-m", "celery", "-A", "shop:celery", "purge", "-f")
        # Like `celery inspect ping`, this doesn't set Django up.
        assert "[]" in site.python("-c", "from shop import celery; print(celery.control.ping())")


# --- plain jobs ------------------------------------------------------------------------------------------------


@on_sqlite
def test_a_soft_timeout_lets_a_handler_clean_up(kill_kit, database):
    # contract: Y8
    kit = kill_kit("""
        @jobs.job(name="slow", max_attempts=1, timeout=60, soft_timeout=0.1, executor="process")
        def slow(ctx: Context, n: int):
            try:
                time.sleep(100)
            finally:
                note(f"cleaned up {ctx.arguments['n']}")
    """)
    id = kit.module.slow.enqueue(7).id
    kit.start()
    kit.wait_for("cleaned up 7", timeout=50)
    wait_until(lambda: kit.module.app.jobs.get(id).error_class == "rowlock.errors.SoftTimeout")
