"""The phases of a run: start, warm up, work without faults, inject faults, drain, and copy the tables."""

import faulthandler
import inspect
import math
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Collection
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import sqlalchemy as sa

from chaos import aims, probe, sagas, scenarios, snapshot, spot_checks, tables, traffic, workload
from chaos import config as numbers
from chaos.causes import ABANDONED, ABANDONED_FOR, LOST_CLAIM
from chaos.config import WORKER_ZONES, Config
from chaos.effects import EffectsLog
from chaos.faults import Injector
from chaos.fleet import Fleet, Host, supervised_worker
from chaos.network import SLOW_SPELL, Network
from chaos.pace import Pace
from chaos.producer import Client, Producer, is_second_insert
from chaos.targets import Target, create_engine
from rowlock import Backoff
from support.own import CannotStart
from support.urls import plain

WORKERS = 3
PRODUCERS = 2
MAX_PLAIN_BACKLOG = 1_500
MAX_FEATURE_BACKLOG = 400
FEATURE_RATE = 60
"""The maximum jobs and rows a second that use a feature. Plain jobs can't crowd them out."""
MAX_LIMITED_BACKLOG = 100
LIMITED_RATE = 8
"""The maximum jobs a second with a lock or a limit."""
ROUNDS = 3
"""How often each producer of features sends all its requests, both before the faults and during them."""
DEFAULT_FAULTS = 40
STRETCH = 3
"""On a slow machine, a phase may last this many times longer, to get its `ROUNDS` and `DEFAULT_FAULTS`."""
WARM_UP_RATE = 40
QUIET_RATE = 40
"""The maximum plain jobs a second before the first fault."""
QUIET_SHARE = 0.4
"""The share of `FEATURE_RATE` and `LIMITED_RATE` before the first fault."""
PAUSE, QUIET_PAUSE = 0.3, 3.0
"""The seconds between two rounds of a scenario, during the faults and before them."""
STALL_TIMEOUT = 180
"""Seconds without any progress after which a run gives up, and fails."""


@dataclass(frozen=True)
class Options:
    """The options of a run. Faults go on until `duration`, `jobs`, `faults` and `target_faults` are all reached.

    If the user gave none of them, `is_default` is set, and a slow machine gets more time.
    """

    seed: int
    duration: float
    quiet: float
    jobs: int
    faults: int
    target_faults: int
    rate: float
    is_default: bool
    only: Collection[str]
    sagas: bool
    sync_engine: bool
    output: Path


def _plain_options(job: dict[str, Any]) -> dict[str, Any]:
    options = {name: value for name, value in job.items() if isinstance(value, str | int | float)}
    options["on_thread"] = not inspect.iscoroutinefunction(job["handler"]) and "executor" not in job
    if isinstance(backoff := job.get("backoff"), Backoff):
        options["backoff"] = [backoff.base.total_seconds(), backoff.cap.total_seconds()]
    return options


class Run:
    """One run, which leaves the effects log and the tables in `options.output`. `cleanup` stops what it starts."""

    def __init__(self, target: Target, options: Options, cleanup: ExitStack) -> None:
        self._target, self._options, self._cleanup = target, options, cleanup
        self._log = EffectsLog(options.output)
        self._stop_faults, self._finished = threading.Event(), threading.Event()
        self._pace = Pace()
        self._threads: list[threading.Thread] = []
        self._backlog = self._plain_backlog = self._limited_backlog = self._ended = 0
        self._started = self._printed = time.monotonic()

        url = target.start(cleanup, options.output / "logs")
        self._engine = create_engine(url)
        cleanup.callback(self._engine.dispose)
        self._config = Config(
            plain(url), str(options.output), dict(target.settings), target.claim_forms, sync_engine=options.sync_engine
        )
        with closing(workload.create_app(self._config)) as app:
            app.migrate()
            app.queues.pause(numbers.CLOSED)
        tables.metadata.create_all(self._engine)
        target.after_migration()
        self._engine.dispose()  # new sessions get the target's settings
        probe.start(self._config, cleanup)

        self._network = Network(url, cleanup, proxied=target.proxied)
        scratch = Path(cleanup.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        (scratch / "statements").mkdir()
        self._fleet = Fleet([self._start_host(number, scratch) for number in range(1, WORKERS + 1)], scratch)
        if not options.sagas:
            cleanup.enter_context(supervised_worker(self._config))
        cleanup.enter_context(aims.cut_statements(self._config.url, is_second_insert))
        self._client = Client(replace(self._config, url=self._network.add_client("producers")), cleanup)
        target.prepare_application(self._client.engine)
        self._operator = Client(self._config, cleanup)
        self._producers: list[Producer] = []
        self._of_features: list[Producer] = []
        self._wanted_rounds = 0
        self._spot_checks = spot_checks.SpotChecks(self._producer("spot", Client(self._config, cleanup)))
        reader = create_engine(self._config.url, poolclass=sa.NullPool)
        self._sagas = sagas.Operator(self._producer("saga", self._operator), reader)
        self._target_injector = Injector("database", target.faults(), target.pause)
        self._injectors = [self._target_injector, *self._client_injectors()]
        self._check_options()
        cleanup.callback(self._stop_threads)

    def _start_host(self, number: int, scratch: Path) -> Host:
        name, queues = f"worker-{number}", [*numbers.QUEUES, *self._config.queue_tables]
        if number == 1:  # it has no middleware, which the spot checks need
            queues.remove(numbers.PROMPT)
        else:  # nobody can stand in for a worker that hangs after the slow spell
            queues.remove("large")
            queues.append("chaos_ticket/ours")
        if number != WORKERS:  # starting handler processes takes much CPU
            queues.remove("processes")
        if number != 2:  # with one slot in all, the order of the starts is that of the claims
            queues.remove("ordered")
        if number != 1 and self._config.is_sqlite:  # there, only one process may serve advisory locks
            queues.remove("chaos_advisory_lock")
        if self._options.sagas:
            queues = [queue for queue in queues if queue in {"sagas", "processes", "features"}]
        config = replace(self._config, url=self._network.add_client(name), host=name, zone=WORKER_ZONES[number - 1])
        host = Host(name, config, queues, self._log, scratch)
        self._cleanup.callback(host.kill)
        return host

    def _client_injectors(self) -> list[Injector]:
        fleet, sqlite, factor = self._fleet, self._config.is_sqlite, self._target.client_pause_factor
        return [
            *(Injector(host.name, host.faults(), 9 if sqlite else 11 * factor, host.reserved) for host in fleet.hosts),
            Injector("fleet", {"rolling-deploy": fleet.deploy, "all-workers-killed": fleet.kill_all}, 22 * factor),
            Injector("commits", {"frozen-at-commit": fleet.freeze_at_commit}, 4 * factor),
            Injector("points", {"stopped-at-fault-point": fleet.stop_at_point}, 8 * factor),
            Injector("statements", {"statement-cut": fleet.cut_statements}, 4 * factor),
            Injector("network", self._network.faults() | self._network.abandoning(), 2 * factor),
            Injector("clocks", {} if sqlite else {"clock-skew": fleet.skew_clock}, 5 * factor),
        ]

    def _check_options(self) -> None:
        kinds = {kind for injector in self._injectors for kind in injector.faults}
        kinds |= {LOST_CLAIM, SLOW_SPELL} if self._target.proxied else set()
        if unknown := set(self._options.only) - kinds:
            raise CannotStart(f"this target has no fault {min(unknown)!r}. It has {', '.join(sorted(kinds))}")
        if self._options.target_faults and not self._target_injector.kinds(self._options.only):
            raise CannotStart("--target-faults can't be reached, because this run has no faults of the database")

    def execute(self) -> None:
        options, hosts = self._options, self._fleet.hosts
        for omission in self._target.omissions():
            print(omission)
        if not self._wait("starting", lambda: sum(not host.is_ready() for host in hosts)):
            raise CannotStart(f"the workers didn't start; see {options.output / 'logs'}")
        # A schedule begins when a worker first stores it (T4). On a busy machine, that is seconds after "ready".
        self._wait("starting", lambda: self._query(snapshot.missing_schedules))
        since = self._query(snapshot.database_time)
        self._started = time.monotonic()
        self._log_setup(since)

        self._spawn("monitor", self._monitor)
        self._spawn("leases", self._record_renewals)
        self._spawn("pace", self._pace.run)
        if self._engine.dialect.name == "postgresql":
            self._threads.append(self._spawn("old transaction", self._keep_old_transaction))
        checks = [] if options.sagas else self._start_mixed_workload()
        saga_operator = self._spawn("sagas", self._sagas.run, self._stop_faults, self._finished)
        if not options.sagas:
            self._work_without_faults()
        self._pace.end()
        self._log.write("faults_begin")
        for injector in self._injectors:
            arguments = (options.seed, options.only, self._log, self._stop_faults, self._is_fault_due)
            self._threads.append(self._spawn(injector.name, injector.run, *arguments))
        self._wait("injecting faults", lambda: not self._is_complete(), progress=lambda: self._ended)
        self._stop_faults.set()
        self._wait("repairing", lambda: sum(thread.is_alive() for thread in self._threads))
        if self._has(SLOW_SPELL):
            self._slow_spell()

        # No worker is restarted for the drain: those that lived through the last faults must do it.
        until = self._query(snapshot.database_time)
        self._log.write("drain", database_time=until)
        self._wait("draining", lambda: saga_operator.is_alive() + self._query(snapshot.backlog))
        self._wait("draining schedules", lambda: self._query(snapshot.schedule_backlog, since, until))
        self._spot_checks.drained.set()
        self._wait("ending spot checks", lambda: sum(thread.is_alive() for thread in checks))
        for engine in (self._spot_checks.producer.engine, self._operator.engine):
            engine.dispose()  # the run's own pools may still be connected to a former primary
        if not options.sagas:
            takeover = self._spawn("takeover", self._spot_checks.complete_once, spot_checks.takeover, self._finished)
            self._wait("checking a takeover", takeover.is_alive)
        if self._has(LOST_CLAIM):
            self._lose_claims()
        self._finished.set()
        for host in hosts:
            host.terminate()
        self._sagas.log_status()
        self._query(snapshot.save, options.output / "tables.json")
        self._log.write("finish")

    def _producer(self, name: str, client: Client) -> Producer:
        seed, fleet = self._options.seed, self._fleet
        self._producers.append(Producer(name, client, self._log, seed, lambda: fleet.release, self._pace))
        return self._producers[-1]

    def _start_mixed_workload(self) -> list[threading.Thread]:
        """Start all work but the sagas. Return the threads of the spot checks."""
        checks = [
            self._spawn(check.__name__, self._spot_checks.repeat, check, self._stop_faults)
            for check in spot_checks.CHECKS
        ]
        self._start_scenarios(self._operator, scenarios.FROM_THE_START)
        if self._options.quiet:
            self._warm_up()
        self._start_workload()
        return checks

    def _warm_up(self) -> None:
        """Send only light work. The full workload saturates a small machine, where stalls then explain everything."""
        light, stop = self._producer("light", self._client), threading.Event()
        self._threads.append(
            self._spawn(light.name, light.run, [traffic.light], lambda: WARM_UP_RATE, lambda: True, stop)
        )
        try:
            self._wait("warming up", lambda: time.monotonic() - self._started < numbers.WARM_UP, lambda: self._ended)
        finally:
            stop.set()
        self._started = time.monotonic()

    def _work_without_faults(self) -> None:
        """Go on until each feature and each spot check has had its turn. The extra time isn't part of `duration`."""
        quiet = self._options.quiet

        def goes_on() -> bool:
            has_work = self._rounds < ROUNDS or bool(self._spot_checks.untried)
            return time.monotonic() - self._started < quiet * (STRETCH if has_work else 1)

        self._wait("without faults", goes_on, lambda: self._ended)
        self._started = time.monotonic() - quiet
        self._wanted_rounds = self._rounds + ROUNDS

    def _has(self, kind: str) -> bool:
        """Return whether this is a run of the mixed workload with this network fault."""
        only = self._options.only
        return self._target.proxied and not self._options.sagas and (not only or kind in only)

    def _lose_claims(self) -> None:
        """Lose a claim's reply on each worker. They are idle now, so no fault or stall excuses a spent attempt."""
        undisturbed = max(each.ended.get(ABANDONED, -math.inf) for each in self._injectors) + ABANDONED_FOR
        time.sleep(max(0, undisturbed - time.monotonic()) + numbers.LEASE)
        producer = self._producer(LOST_CLAIM, self._operator)
        for host in self._fleet.hosts:
            start = time.monotonic()
            has_triggered = self._network.lose_claim(host.name, lambda: producer.send([producer.item("simple")]))
            event = "fault" if has_triggered else "missed"
            self._log.write(event, kind=LOST_CLAIM, component="network", start=start, detail=host.name)
        time.sleep(numbers.LEASE + 1)  # a shutdown within the lease would be an excuse, too
        self._wait("draining", lambda: self._query(snapshot.backlog))

    def _slow_spell(self) -> None:
        """Stop reading from the first worker amid large results. No restart follows that could hide a hang."""
        host, producer = self._fleet.hosts[0], self._producer("large", self._operator)
        self._wait("starting", lambda: not host.is_ready())
        items = [producer.item("result.large", seconds=0.5) for _ in range(numbers.QUEUES["large"])]
        start = time.monotonic()
        has_triggered = self._network.slow_spell(host.name, lambda: producer.send(items))
        event = "fault" if has_triggered else "missed"
        self._log.write(event, kind=SLOW_SPELL, component="network", start=start, detail=host.name)

    def _start_scenarios(self, client: Client, chosen: Collection[Callable[[Producer], None]]) -> None:
        def pause() -> float:
            return PAUSE if self._wanted_rounds else QUIET_PAUSE

        for scenario in chosen:
            producer = self._producer(scenario.__name__, client)
            thread = self._spawn(producer.name, scenarios.repeat, scenario, producer, pause, self._stop_faults)
            self._threads.append(thread)

    def _start_workload(self) -> None:
        def start(name: str, function: Callable[..., None], *arguments: Any) -> None:
            self._threads.append(self._spawn(name, function, *arguments, self._stop_faults))

        def plain_has_room() -> bool:
            return self._plain_backlog < MAX_PLAIN_BACKLOG and self._keeps_up()

        def limited_has_room() -> bool:
            return self._limited_backlog < MAX_LIMITED_BACKLOG

        def rate(full: float, quiet: float) -> Callable[[], float]:
            """Start gently. On a saturated machine, stalls would explain whatever happens without faults."""
            return lambda: full if self._wanted_rounds else min(full, quiet)

        plain_rate = rate(self._options.rate, QUIET_RATE)
        feature_rate = rate(FEATURE_RATE / PRODUCERS, QUIET_SHARE * FEATURE_RATE / PRODUCERS)
        limited_rate = rate(LIMITED_RATE, QUIET_SHARE * LIMITED_RATE)
        plain = self._producer("plain", self._client)
        start(plain.name, plain.run, [traffic.plain], plain_rate, plain_has_room)
        for number in range(1, PRODUCERS + 1):
            self._of_features.append(each := self._producer(f"p{number}", self._client))
            start(each.name, each.run, traffic.FEATURES, feature_rate, self._features_have_room)
        limited = self._producer("limited", self._operator)
        start(limited.name, limited.run, traffic.LIMITED, limited_rate, limited_has_room)
        self._start_scenarios(self._client, scenarios.OF_PRODUCERS)
        self._start_scenarios(self._operator, scenarios.OF_THE_OPERATOR)

    def _log_setup(self, database_time: float) -> None:
        dialect = self._engine.dialect
        names = {"sqlite": "SQLite", "postgresql": "PostgreSQL", "mysql": "MySQL"}
        name = "MariaDB" if getattr(dialect, "is_mariadb", False) else names[dialect.name]
        self._log.write(
            "setup",
            database=f"{name} {'.'.join(map(str, dialect.server_version_info[:3]))}"
            + (" through a sync engine" if self._config.sync_engine else ""),
            database_time=database_time,
            seed=self._options.seed,
            omissions=self._target.omissions(),
            fault_kinds={kind: each.name for each in self._injectors for kind in each.kinds(self._options.only)}
            | {kind: "network" for kind in (LOST_CLAIM, SLOW_SPELL) if self._has(kind)},
            spot_checks=[check.__name__ for check in spot_checks.CHECKS],
            backoff=numbers.BACKOFF,
            shutdown=numbers.SHUTDOWN,
            lease=numbers.LEASE,
            wait=numbers.WAIT,
            beat=numbers.BEAT,
            queues=numbers.QUEUES,
            limits=numbers.LIMITS,
            schedules=numbers.SCHEDULES,
            queue_tables=numbers.QUEUE_TABLES,
            defaults=workload.DEFAULTS,
            jobs={name: _plain_options(job) for name, job in workload.jobs(self._config).items()},
        )

    @property
    def _jobs(self) -> int:
        return sum(producer.jobs for producer in self._producers)

    @property
    def _rounds(self) -> int:
        return min((producer.rounds for producer in self._of_features), default=0)

    @property
    def _faults(self) -> int:
        return sum(injector.count for injector in self._injectors)

    def _features_have_room(self) -> bool:
        return self._backlog - self._plain_backlog - self._limited_backlog < MAX_FEATURE_BACKLOG

    def _keeps_up(self) -> bool:
        """Hold faults and plain jobs back while features have a backlog, or a slow machine would test no feature."""
        return not self._options.is_default or self._features_have_room()

    def _is_fault_due(self) -> bool:
        """Spread `faults` evenly over `jobs`. Otherwise a slow machine spends most of its time restarting workers."""
        jobs, faults = self._options.jobs, self._options.faults
        return self._keeps_up() and (not faults or self._jobs >= jobs or self._faults / faults <= self._jobs / jobs)

    def _is_complete(self) -> bool:
        has_work = self._rounds < self._wanted_rounds or self._faults < DEFAULT_FAULTS
        stretch = STRETCH if self._options.is_default and has_work else 1
        return self._stop_faults.is_set() or (
            time.monotonic() - self._started >= self._options.duration * stretch
            and self._jobs >= self._options.jobs
            and self._faults >= self._options.faults
            and self._target_injector.count >= self._options.target_faults
        )

    def _wait(self, phase: str, remaining: Callable[[], int], progress: Callable[[], int] | None = None) -> bool:
        """Wait until nothing remains. A slow machine may take any time; only a standstill is a failure."""
        best, improved = -math.inf, time.monotonic()
        while left := remaining():
            now = time.monotonic()
            if (score := progress() if progress else -left) > best:
                best, improved = score, now
            if now - improved > STALL_TIMEOUT:
                self._log.write("failure", detail=f"no progress for {STALL_TIMEOUT} s while {phase}; see logs/")
                self._dump_stacks()
                return False
            if now - self._printed >= 5:
                self._printed = now
                counts = f"{self._jobs:>9,} jobs  {self._backlog:>6,} waiting  {self._faults:>5,} faults"
                print(f"{now - self._started:5.0f} s {counts}  {phase}", flush=True)
            for host in self._fleet.hosts:
                host.supervise()
            time.sleep(0.5)
        return True

    def _dump_stacks(self) -> None:
        with (self._options.output / "logs" / "producers.log").open("a") as file:
            faulthandler.dump_traceback(file)
        for host in self._fleet.hosts:
            host.dump_stacks()

    def _query(self, read: Callable[..., Any], *arguments: Any) -> Any:
        """Call `read` with a connection. Retry while the database recovers from the last fault."""
        deadline = time.monotonic() + STALL_TIMEOUT
        while True:
            try:
                with self._engine.connect() as connection:
                    return read(connection, *arguments)
            except sa.exc.OperationalError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.5)

    def _monitor(self) -> None:
        while not self._finished.wait(1):
            with suppress(sa.exc.DBAPIError), self._engine.connect() as connection:
                enqueued = self._jobs
                self._backlog = snapshot.backlog(connection)
                self._plain_backlog = snapshot.active_jobs(connection, "default")
                self._limited_backlog = snapshot.active_jobs(connection, "limited%")
                self._ended = enqueued - self._backlog
                self._log.write("backlog", count=self._backlog)

    def _keep_old_transaction(self) -> None:
        """Hold back vacuum until the faults end, so that claims use bookmarks. Begin again after a server's crash."""
        while not self._stop_faults.wait(0.5):
            with suppress(sa.exc.DBAPIError), self._engine.connect() as connection:
                connection.execution_options(isolation_level="REPEATABLE READ").exec_driver_sql("SELECT 1")
                self._log.write("old_transaction")
                while not self._stop_faults.wait(1):
                    connection.exec_driver_sql("SELECT 1")

    def _record_renewals(self) -> None:
        """Log the leases and their marks as the database has them, and how its clock relates to ours."""
        known: set[tuple[int, float, float]] = set()
        while not self._finished.wait(0.4):
            with suppress(sa.exc.DBAPIError), self._engine.connect() as connection:
                leases, sent = snapshot.renewed_leases(connection), time.monotonic()
                self._log.write("clock", database_time=snapshot.database_time(connection), sent=sent)
                self._log.write("renewals", leases=list(leases - known))
                known = leases
                self._log.write("marks", jobs=snapshot.marked_jobs(connection))

    def _spawn(self, name: str, function: Callable[..., None], *arguments: Any) -> threading.Thread:
        def run() -> None:
            try:
                function(*arguments)
            except Exception:
                traceback.print_exc()
                self._log.write("failure", detail=f"the thread {name!r} raised {traceback.format_exc()}")
                self._stop_faults.set()

        thread = threading.Thread(target=run, name=name, daemon=True)
        thread.start()
        return thread

    def _stop_threads(self) -> None:
        """Let faults in progress finish, so that none restarts a server or a worker after the clean-up."""
        self._pace.end()
        self._stop_faults.set()
        self._finished.set()
        deadline = time.monotonic() + STALL_TIMEOUT
        for thread in self._threads:
            thread.join(max(0, deadline - time.monotonic()))
