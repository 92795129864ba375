"""The health endpoint of `rowlock run`, as probes and Prometheus see it (H1, H6)."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import sqlalchemy as sa
from prometheus_client.parser import text_string_to_metric_families as parsed

from support.kill import TESTS, Worker
from support.story import Table
from support.waiting import wait_until

WORK = """
@jobs.job(name="work", max_attempts=3, timeout=30, lease=60)
async def work(ctx: Context) -> None:
    note("start", ctx)
    await ahold("middle", ctx)

@jobs.job(name="block", max_attempts=1, timeout=30, queue="blocked")
async def block(ctx: Context) -> None:
    note("blocked", ctx)
    hold("end", ctx)
"""
JOB = {"workers": 1, "poll_ms": 50}


class Probe:
    """Asks the endpoint whose address a worker has printed."""

    def __init__(self, worker: Worker) -> None:
        wait_until(lambda: "ready:" in worker.stderr, what=lambda: worker.stderr)
        address = re.search(r"health=127\.0\.0\.1:(\d+)", worker.stderr)
        assert address is not None, worker.stderr
        self.port = int(address[1])

    def get(self, path: str) -> tuple[int, str]:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=20)) as connection:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    def status(self, path: str) -> tuple[int, Any]:
        code, text = self.get(f"/healthz/{path}")
        return code, json.loads(text)

    def metrics(self) -> dict[str, float]:
        """Each sample that has a value, by name and labels."""
        code, text = self.get("/metrics")
        assert code == 200
        return {
            " ".join([sample.name, *sample.labels.values()]): sample.value
            for family in parsed(text)
            for sample in family.samples
            if sample.value
        }


# contract: H1, H6
def test_the_endpoint_responds_while_a_handler_blocks_the_loop(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(WORK, job=JOB, health={"port": 0})
    blocks = kit.module.block.enqueue()
    waits = [kit.module.block.enqueue() for _ in range(2)]
    worker = kit.start()
    probe = Probe(worker)
    kit.wait_for("blocked")
    found = probe.metrics()
    assert found["rowlock_claimed_total blocked block"] == 1
    assert found["rowlock_queue_latency_seconds_bucket blocked block +Inf"] == 1
    assert found["rowlock_jobs blocked due"] == len(waits)
    assert found["rowlock_jobs blocked running"] == 1
    assert found["rowlock_oldest_due_seconds blocked"] > 0
    assert probe.status("live")[0] == 200
    wait_until(lambda: probe.status("ready")[0] == 503)
    _, said = probe.status("ready")
    assert f"in task of job {blocks.id} ('block') at " in said["loops"]["watch"]["error"]
    assert "/" not in said["loops"]["watch"]["error"]
    kit.release("end")
    wait_until(lambda: probe.status("ready")[0] == 200)
    assert probe.get("/")[0] == 404
    Table(engine).wait(lambda rows: all(row.state == "succeeded" for row in rows), story=kit.story)
    worker.term()
    assert worker.wait() == 0


# contract: H1, M6
def test_a_worker_that_shuts_down_is_live_but_not_ready(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(WORK, job=JOB, health={"port": 0})
    kit.module.work.enqueue()
    worker = kit.start()
    probe = Probe(worker)
    kit.wait_for("start")
    wait_until(lambda: probe.status("ready")[0] == 200)
    worker.term()
    wait_until(lambda: probe.status("ready")[0] == 503)
    assert probe.status("ready")[1]["status"] == "draining"
    assert probe.status("live")[0] == 200
    kit.release("middle")
    assert worker.wait() == 0


# contract: H1
def test_the_guides_docker_check_succeeds_only_while_the_worker_is_ready(kill_kit: Any, engine: sa.Engine) -> None:
    guide = (TESTS.parent / "docs/guides/watch-and-repair/monitoring.md").read_text()
    [line] = re.findall("^HEALTHCHECK CMD python (.*)", guide, re.MULTILINE)
    kit = kill_kit(WORK, job=JOB, health={"port": 0})
    kit.module.work.enqueue()
    worker = kit.start()
    command = [sys.executable, *shlex.split(line.replace("9090", str(Probe(worker).port)))]

    def check() -> int:
        return subprocess.run(command, capture_output=True, check=False).returncode

    kit.wait_for("start")
    wait_until(lambda: check() == 0)
    worker.term()
    wait_until(lambda: check() == 1)
    assert Probe(worker).status("ready")[1]["status"] == "draining"
    kit.release("middle")
    assert worker.wait() == 0
    assert check() == 1


# contract: H6, K1
def test_the_endpoint_aggregates_all_processes(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(WORK, job=JOB, health={"port": 0})
    kit.module.work.enqueue_many([None] * 3)
    supervisor = kit.start("--processes", "2")
    probe = Probe(supervisor)
    first, _ = kit.wait_for("start", 2)
    wait_until(
        lambda: probe.metrics().get("rowlock_claimed_total default work") == 2, what=lambda: str(probe.metrics())
    )
    wait_until(lambda: probe.metrics().get("rowlock_slots default") == 2)
    assert len(probe.status("live")[1]["processes"]) == 2
    os.kill(first.pid, signal.SIGKILL)
    kit.wait_for("start", 3)
    wait_until(lambda: probe.metrics().get("rowlock_claimed_total default work") == 3)  # that of the dead one, too
    assert probe.status("ready")[0] == 200
    wait_until(lambda: probe.metrics().get("rowlock_jobs default due") == 1, 40)
    kit.release("middle")
    Table(engine).wait(lambda rows: all(row.state == "succeeded" for row in rows), story=kit.story)
    supervisor.term()
    assert supervisor.wait() == 0


# contract: H1
def test_the_command_asks_the_endpoint(kill_kit: Any, engine: sa.Engine) -> None:
    kit = kill_kit(WORK, job=JOB, health={"port": 0})
    probe = Probe(kit.start())
    source = kit.folder / f"{kit.name}.py"
    source.write_text(source.read_text().replace("{'port': 0}", f"{{'port': {probe.port}}}"))
    asked = kit.run("health", f"{kit.name}:app")
    assert asked.wait() == 0
    assert json.loads(asked.stderr)["status"] == "ok"
    refused = kit.run("run", f"{kit.name}:app")  # the port is taken
    assert refused.wait() == 1
    assert "Set a local address and a free port" in refused.stderr
    together = kit.run("run", f"{kit.name}:app", "--processes", "2")
    assert together.wait() == 1
    assert together.stderr.count("Set a local address and a free port") == 1
    kit.workers[0].kill()
    asked = kit.run("health", f"{kit.name}:app", "--live")
    assert asked.wait() == 1
    assert "Nothing answered" in asked.stderr
