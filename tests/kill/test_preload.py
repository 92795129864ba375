"""`rowlock run --preload`: handler processes are forks of the imported program (K11)."""

import os
import signal
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import sqlalchemy as sa

from support.databases import Database
from support.django_site import Site, all_drivers
from support.kill import is_gone, only_in_workers
from support.story import Table
from support.waiting import wait_until

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="--preload needs Linux"),
    pytest.mark.usefixtures("database"),
]
on_sqlite = pytest.mark.databases("sqlite", reason="the subject is the processes")
JOB = {"workers": 2, "poll_ms": 50, "retry_base_ms": 1, "retry_max_ms": 1, "errors": "full"}


def program(at_import: str = "", work: str = "") -> str:
    """Return a program whose job runs `work`, and then waits at the point "work". Workers also run `at_import`."""
    return f"""
import atexit, logging, logging.handlers, queue, random, signal, socket, sqlite3, subprocess, sys, tempfile
import sqlalchemy as sa
{only_in_workers(f"note('import')\n{at_import}")}
@jobs.job(name="work", max_attempts=1, timeout=120, executor="process")
def work(ctx: Context) -> None:
    {work}
    hold("work", ctx)
"""


def states(kit: Any, engine: sa.Engine, count: int) -> list[str]:
    """Wait until this many jobs have ended, and return the states of all."""
    Table(engine).wait(lambda rows: sum(row.state in {"succeeded", "dead"} for row in rows) == count, story=kit.story)
    return [row.state for row in Table(engine).rows()]


def run_in_two_processes(kit: Any, engine: sa.Engine, *options: str) -> Any:
    """Run two jobs at the same time, and return the worker after its clean exit."""
    kit.module.work.enqueue()
    kit.module.work.enqueue()
    worker = kit.start("--preload", *options)
    assert len({each.pid for each in kit.wait_for("work", 2)}) == 2
    kit.release("work")
    assert states(kit, engine, 2) == ["succeeded", "succeeded"]
    worker.term()
    assert worker.wait() == 0
    assert len(kit.effects("import")) == 1
    return worker


def noted(kit: Any, prefix: str) -> list[str]:
    return [each.what.removeprefix(prefix) for each in kit.effects() if each.what.startswith(prefix)]


def refusal(kit: Any, *options: str) -> str:
    """Return the output of a start that is refused before any job runs."""
    kit.module.work.enqueue()
    worker = kit.start("--preload", *options)
    assert worker.wait() != 0
    assert "Traceback" not in worker.stderr
    assert not kit.effects("work")
    return worker.stderr


# --- processes ------------------------------------------------------------------------------------------------


# contract: K11, R3
def test_the_program_is_imported_once_whatever_ends_its_processes(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(program(work="logging.getLogger('shop').warning('a line')"), job=JOB)
    jobs = kit.module.app.jobs
    timed_out = kit.module.work.using(timeout=3).enqueue().id
    worker = kit.start("--preload")
    assert states(kit, engine, 1) == ["dead"]
    [attempt] = wait_until(lambda: jobs.attempts(timed_out))
    assert attempt.error_text.startswith("TimeoutError")
    assert "template.py" not in worker.stderr

    crashed = kit.module.work.enqueue().id
    os.kill(wait_until(lambda: kit.effects("work", crashed))[0].pid, signal.SIGSEGV)
    [attempt] = wait_until(lambda: jobs.attempts(crashed))
    assert "SIGSEGV" in attempt.error_text

    kit.release("work")
    last = kit.module.work.enqueue().id
    assert states(kit, engine, 3) == ["dead", "dead", "succeeded"]
    assert worker.stderr.count(f"a line [job {last} ('work')]") == 1
    assert len(kit.effects("import")) == 1
    [idle] = kit.effects("work", last)
    template = psutil.Process(idle.pid).parent()
    wait_until(lambda: [each.pid for each in template.children()] == [idle.pid], what="no zombies")
    worker.term()
    assert worker.wait() == 0
    wait_until(lambda: is_gone(idle.pid) and is_gone(template.pid))
    assert "is gone, so" not in worker.stderr


# contract: K11, R3
@on_sqlite
@pytest.mark.parametrize("options", [(), ("--processes=1",)], ids=["alone", "supervised"])
def test_no_process_outlives_a_killed_worker(kill_kit: Any, options: tuple[str, ...]) -> None:
    holds_gil = "subprocess.Popen(['sleep', '60']); note('work', ctx); pow(7, 10**9)"
    kit = kill_kit(program(work=holds_gil), job=JOB)
    kit.module.work.enqueue()
    kit.start("--preload", *options)
    kit.wait_for("work")
    worker = psutil.Process(kit.effects("import")[0].pid)
    family = [each.pid for each in worker.children(recursive=True)]
    assert len(family) == 4  # the template, the guard, the handler process and its child
    worker.kill()
    wait_until(lambda: all(map(is_gone, family)), what=kit.story)


# contract: K11
@on_sqlite
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_jobs_go_on_without_the_template(kill_kit: Any, engine: sa.Engine, number: int) -> None:
    kit = kill_kit(program(), job=JOB)
    kit.module.work.enqueue()
    worker = kit.start("--preload")
    [first] = kit.wait_for("work")
    template = psutil.Process(first.pid).ppid()
    os.kill(template, number)
    kit.module.work.enqueue()
    kit.wait_for("work", 2)
    kit.release("work")
    assert states(kit, engine, 2) == ["succeeded", "succeeded"]
    assert len(kit.effects("import")) == 2
    assert worker.stderr.count("so each new handler process imports the program") == 1
    assert is_gone(template)
    worker.term()
    assert worker.wait() == 0
    wait_until(lambda: is_gone(first.pid))


# contract: K11
@on_sqlite
def test_a_signal_to_all_processes_lets_the_job_finish(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(program(), job=JOB)
    kit.module.work.enqueue()
    worker = kit.start("--preload")
    kit.wait_for("work")
    for each in psutil.Process(worker.pid).children(recursive=True):
        each.terminate()
    kit.module.work.enqueue()
    kit.wait_for("work", 2)
    worker.term()
    kit.release("work")
    assert worker.wait() == 0
    assert states(kit, engine, 2) == ["succeeded", "succeeded"]
    assert len(kit.effects("import")) == 1


# contract: K11, K1
@on_sqlite
def test_a_replaced_process_runs_the_code_of_its_worker(kill_kit: Any, engine: sa.Engine) -> None:
    work = "note('variables ' + str({'ROWLOCK_SUPERVISED', 'ROWLOCK_PROCESS_ID'} & set(os.environ)))"
    kit = kill_kit(program(work=f"{work}; os._exit(3)"), job=JOB)
    kit.module.work.enqueue()
    kit.start("--preload", "--processes=1")
    assert states(kit, engine, 1) == ["dead"]
    (kit.folder / f"{kit.name}.py").write_text("raise ImportError('half of a deploy')")
    second = kit.module.work.enqueue().id
    [attempt] = wait_until(lambda: kit.module.app.jobs.attempts(second))
    assert "code 3" in attempt.error_text
    assert noted(kit, "variables ") == ["set()", "set()"]


@on_sqlite
def test_a_factory_runs_once(kill_kit: Any, engine: sa.Engine) -> None:  # contract: K11
    kit = kill_kit(program(), after="def create():\n    note('factory')\n    return app", job=JOB)
    kit.module.work.enqueue()
    kit.release("work")
    assert kit.run("run", f"{kit.name}:create()", "--preload", "--burst").wait() == 0
    assert states(kit, engine, 1) == ["succeeded"]
    assert len(kit.effects("factory")) == 1


@on_sqlite
@pytest.mark.parametrize("options", [("--preload",), ()], ids=["forked", "spawned"])
def test_a_default_timeout_for_sockets_ends_no_job(kill_kit: Any, engine: sa.Engine, options: tuple[str, ...]) -> None:
    kit = kill_kit(program("socket.setdefaulttimeout(0.1)", "time.sleep(0.5)"), job=JOB)
    kit.module.work.enqueue()
    kit.release("work")
    worker = kit.start(*options, "--burst")
    assert worker.wait() == 0
    assert states(kit, engine, 1) == ["succeeded"]
    assert "is gone" not in worker.stderr


# --- what the import leaves behind ------------------------------------------------------------------------------

NUMPY = """
import types
sys.modules["numpy.random"] = numpy_random = types.ModuleType("numpy.random")
generator = random.Random(42)
numpy_random.seed = generator.seed
numpy_random.random = generator.random
random.seed(42)
"""
"""A stand-in for NumPy's global generator, because the tests don't install NumPy."""


@on_sqlite
def test_each_process_has_its_own_random_numbers(kill_kit: Any, engine: sa.Engine) -> None:  # contract: K11
    work = "note(f'drew {random.random()}'); note(f'drew {numpy_random.random()}')"
    kit = kill_kit(program(NUMPY, work), job=JOB)
    run_in_two_processes(kit, engine)
    assert len(set(noted(kit, "drew "))) == 4


@on_sqlite
def test_each_process_reads_an_open_file_from_where_the_import_left_it(kill_kit: Any, engine: sa.Engine) -> None:
    # contract: K11
    kit = kill_kit(program("words = open('words', 'rb', 0); words.read(4)", "note(f'read {words.read()}')"), job=JOB)
    (kit.folder / "words").write_text("one two")
    run_in_two_processes(kit, engine)
    assert noted(kit, "read ") == ["b'two'", "b'two'"]


@on_sqlite
def test_a_file_that_appends_keeps_all_lines_and_locks_each_process_out(kill_kit: Any, engine: sa.Engine) -> None:
    # contract: K11
    work = "print('job', file=log, flush=True); note(f'locked {try_lock()}')"
    at_import = """
import fcntl
log = open("own.log", "a")
print("import", file=log, flush=True)

def try_lock():
    try:
        fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
"""
    kit = kill_kit(program(at_import, work), job=JOB)
    run_in_two_processes(kit, engine)
    assert sorted(noted(kit, "locked ")) == ["False", "True"]
    assert (kit.folder / "own.log").read_text().split() == ["import", "job", "job"]


@on_sqlite
def test_a_retiring_process_leaves_a_temporary_directory_to_the_worker(kill_kit: Any, engine: sa.Engine) -> None:
    # contract: K11
    at_import = "folder = tempfile.TemporaryDirectory(dir='.'); atexit.register(note, 'exit')"
    kit = kill_kit(program(at_import, "os.listdir(folder.name); work.kept = b'x' * 400_000_000"), job=JOB)
    kit.release("work")
    kit.module.work.enqueue()
    kit.start("--preload", "--max-memory=380")
    [first] = kit.wait_for("work")
    wait_until(lambda: is_gone(first.pid), what=kit.story)
    assert [each.pid for each in kit.effects("exit")] == [first.pid]
    kit.module.work.enqueue()
    assert states(kit, engine, 2) == ["succeeded", "succeeded"]


def test_queries_at_import_leave_no_shared_connection(kill_kit: Any, engine: sa.Engine, database: Database) -> None:
    # contract: K11
    at_import = f"""
engine = sa.create_engine({sa.make_url(database.sync_url).render_as_string(hide_password=False)!r})
with engine.connect() as conn:
    conn.exec_driver_sql("SELECT 1")
in_memory = sa.create_engine("sqlite://")
with in_memory.begin() as conn:
    conn.exec_driver_sql("CREATE TABLE country (code text)")
"""
    work = "engine.connect().exec_driver_sql('SELECT 1'); in_memory.connect().exec_driver_sql('SELECT * FROM country')"
    kit = kill_kit(program(at_import, work), after=only_in_workers("app.jobs.list()"), job=JOB)
    run_in_two_processes(kit, engine)


@all_drivers
def test_django_with_a_query_at_import(database: Database, driver: str, tmp_path: Path) -> None:  # contract: K11
    pooled = 'DB.setdefault("OPTIONS", {})["pool"] = True' if driver == "psycopg" else ""
    with Site(tmp_path, database.url, driver, settings=pooled) as site:
        site.run("", migrate=True)
        with (site.folder / "shop/tasks.py").open("a") as tasks:
            tasks.write("""
import os
Note.objects.create(text="import")

@task(executor="process")
def apart():
    Note.objects.create(text="job")
""")
        site.run("tasks.apart.enqueue(); tasks.apart.enqueue(); Note.objects.all().delete()")
        site.manage("rowlock", "run", "--preload", "--burst")
    with sa.create_engine(database.sync_url, poolclass=sa.NullPool).connect() as conn:
        assert sorted(conn.exec_driver_sql("SELECT text FROM shop_note").scalars()) == ["import", "job", "job"]


SENTRY = """
import sentry_sdk
from sentry_sdk.transport import HttpTransport

class Noting(HttpTransport):
    def _send_envelope(self, envelope):
        if event := envelope.get_event():
            note("sent " + event["message"])

sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Noting, auto_enabling_integrations=False)
sentry_sdk.capture_message("import")
sentry_sdk.flush(60)
assert threading.active_count() > 1
"""
OPENTELEMETRY = """
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter

class Noting(SpanExporter):
    def export(self, spans):
        for span in spans:
            note("sent " + span.name)

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(Noting()))
"""
RESTARTED = """
def start():
    global letters
    letters = queue.SimpleQueue()
    threading.Thread(target=send, daemon=True).start()

def send():
    while True:
        note("sent " + letters.get())

start()
os.register_at_fork(after_in_child=start)
"""


@on_sqlite
@pytest.mark.parametrize(
    ("at_import", "work"),
    [
        (SENTRY, "sentry_sdk.capture_message('job'); sentry_sdk.flush(60)"),
        (OPENTELEMETRY, "provider.get_tracer('shop').start_span('job').end()"),
        (RESTARTED, "letters.put('job'); time.sleep(0.1)"),
    ],
    ids=["sentry", "opentelemetry", "restarted"],
)
def test_threads_that_a_fork_gets_again_are_accepted(kill_kit: Any, at_import: str, work: str) -> None:
    # contract: K11
    kit = kill_kit(program(at_import, work), job=JOB)
    kit.module.work.enqueue()
    kit.start("--preload")
    [handler] = kit.wait_for("work")
    assert [each.pid for each in kit.wait_for("sent job")] == [handler.pid]
    assert len(kit.effects("import")) == 1


@on_sqlite
def test_a_connection_that_a_thread_of_the_template_opens_is_not_shared(kill_kit: Any) -> None:  # contract: K11
    at_import = """
def export():
    hold("exporting")
    export.sockets = socket.socketpair()
    note("connected")

os.register_at_fork(after_in_child=lambda: os.getppid() == worker and threading.Thread(target=export).start())
worker = os.getpid()
"""
    kit = kill_kit(program(at_import, "note(os.readlink(f'/proc/self/fd/{export.sockets[0].fileno()}'))"), job=JOB)
    kit.module.app.migrate()
    kit.start("--preload").ready()
    kit.release("exporting")
    kit.wait_for("connected")
    kit.module.work.enqueue()
    kit.wait_for("work")
    assert kit.effects(os.devnull)


# --- refusals -------------------------------------------------------------------------------------------------

TCP = "server = socket.create_server(('127.0.0.1', 0)); client = socket.create_connection(server.getsockname())"
NATIVE = """
import ctypes
libc = ctypes.CDLL(None)
libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.pause, None)
"""
UNSAFE = {
    "connection": (TCP, "has left open: 127.0.0.1:"),
    "sqlite": ("own = sqlite3.connect('own.db'); own.execute('CREATE TABLE a (b)')", "own.db. Close them"),
    "event loop": ("loop = asyncio.new_event_loop()", "an event loop's"),
    "subprocess": ("helper = subprocess.Popen(['cat'], stdin=-1, stdout=-1)", "left open: a pipe"),
    "process pool": ("from concurrent.futures import ProcessPoolExecutor\npool = ProcessPoolExecutor()", "a pipe"),
    "temporary file": ("scratch = tempfile.TemporaryFile()", "open for writing"),
    "lock file": ("lock = open('own.lock', 'w')", "own.lock. Open them in the job"),
    "log listener": ("logging.handlers.QueueListener(queue.Queue()).start()", "(_monitor). Start them"),
    "thread pool": (
        "from concurrent.futures import ThreadPoolExecutor\npool = ThreadPoolExecutor(); pool.submit(int).result()",
        "has started: ThreadPoolExecutor-",
    ),
    "native thread": (NATIVE, "of a compiled library"),
}


@on_sqlite
@pytest.mark.parametrize("name", UNSAFE)
def test_an_unsafe_start_is_refused(kill_kit: Any, name: str) -> None:  # contract: K11
    at_import, message = UNSAFE[name]
    assert message in refusal(kill_kit(program(at_import), job=JOB))


@on_sqlite
def test_a_refusal_ends_the_supervisor(kill_kit: Any) -> None:  # contract: K11
    assert refusal(kill_kit(program(TCP), job=JOB), "--processes=2").count("has left open") == 1


@on_sqlite
def test_a_listening_socket_and_a_log_over_udp_are_accepted(kill_kit: Any, engine: sa.Engine) -> None:
    at_import = """
server = socket.create_server(("127.0.0.1", 0))
syslog, client = socket.socketpair(type=socket.SOCK_DGRAM)
"""
    run_in_two_processes(kill_kit(program(at_import), job=JOB), engine)


@on_sqlite
def test_what_a_shell_passes_on_and_a_copy_of_the_output_are_accepted(kill_kit: Any, engine: sa.Engine) -> None:
    at_import = """
lock = open("shell.lock", "w")
for number in (lock.fileno(), *os.pipe()):
    os.set_inheritable(number, True)
output = os.dup(2)
"""
    run_in_two_processes(kill_kit(program(at_import), job=JOB), engine)


@on_sqlite
def test_a_pipe_that_each_fork_makes_again_is_accepted(kill_kit: Any, engine: sa.Engine) -> None:  # contract: K11
    at_import = """
ends = list(os.pipe())

def make_again():
    for end in ends:
        os.close(end)
    ends[:] = os.pipe()

os.register_at_fork(after_in_child=make_again)
"""
    kit = kill_kit(program(at_import, "os.write(ends[1], b'own'); note(f'read {os.read(ends[0], 3)}')"), job=JOB)
    run_in_two_processes(kit, engine)
    assert noted(kit, "read ") == ["b'own'", "b'own'"]


@on_sqlite
def test_an_application_without_handler_processes_is_refused(kill_kit: Any) -> None:  # contract: K11
    kit = kill_kit(program().replace(', executor="process"', ""), job=JOB)
    assert "this application has none" in refusal(kit)
