"""A real pool on two hosts, while it, its jobs and its machines are killed."""

import json
import random
import time
from contextlib import suppress

import psutil
import pytest
import yaml

from coterie.pool.queue import Queue
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from tests.support.desk import JOB, TASK
from tests.support.private_network import CODE, private_network
from tests.support.timed_runs import check_timed_run, delivered_loss, write_long_job

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NUM_EPOCHS = 6
PLAIN_SCRIPT = """
import time
import torch

weight = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([weight], lr=0.1)
for _ in range(10):
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    time.sleep(0.2)
with open("result.txt", "w") as file:
    print(round(weight.item(), 3) + 0.0, file=file)
"""
# Each kind of fault occurs once. test_loop.py tries many orders of them in virtual time.
FAULTS = ("pool machine job", "coordinator reboot pause")


class Site:
    def __init__(self, first, second):
        self.first = first
        self.second = second
        self.queue = Queue(first.home / ".config/coterie/pool")
        self.pool = first.start("pool")
        code = self.pool.await_output(CODE)[1]
        at = f"{first.address}:7391"
        second.start("join", code, "--at", at, "--stay", "--accept-code").await_output("Paired")

    def inject(self, fault, rng):
        running = [each for each in self.queue.active() if each.state == "running" and each.pid]
        if fault in ("job", "coordinator") and running:
            with suppress(psutil.NoSuchProcess):
                process = psutil.Process(rng.choice(running).pid)
                (process if fault == "job" else (process.children() or [process])[0]).kill()
        elif fault == "pause":
            self.second.run("pause", "--for", "3s")
        elif fault == "machine":
            self.second.power_off()
            self.second.start("join", "--stay")
        else:
            self.first.power_off() if fault == "reboot" else self.pool.process.kill()
            time.sleep(rng.uniform(0, 3))
            self.pool = self.first.start("pool")
            self.pool.await_output("The pool is running")

    def await_progress(self):
        """Wait until some job has advanced, so that faults hit work however slow the machine is."""
        before = self._progress()
        deadline_s = time.monotonic() + 300
        while self.queue.active() and self._progress() == before:
            assert time.monotonic() < deadline_s, self.first.run("queue")
            time.sleep(0.2)

    def _progress(self):
        return [(each.fraction, each.ended_s) for each in self.queue.entries()]


@pytest.mark.parametrize("faults", FAULTS)
def test_every_job_ends_once_and_passes_its_audit(tmp_path, faults):
    rng = random.Random(faults)
    with private_network(tmp_path, "first", "second") as (first, second):
        task = JOB["task"] | {"train": {"call": "shop:from_disk", "with": {"ms_per_sample": 4}}}
        job = JOB | {"task": task, "until": {"epochs": NUM_EPOCHS}, "checkpoint_every_s": 2}
        (first.folder / "job.yaml").write_text(yaml.safe_dump(job))
        (first.folder / "shop.py").write_text(TASK)
        (first.folder / "plain.py").write_text(PLAIN_SCRIPT)
        site = Site(first, second)
        commands = [("train", "job.yaml"), ("train", "job.yaml"), ("run", "plain.py")]
        rng.shuffle(commands)
        for command in commands:
            first.run("submit", "--priority", rng.choice(["normal", "high"]), *command)
        for fault in faults.split():
            site.await_progress()
            time.sleep(rng.uniform(0, 2))
            site.inject(fault, rng)
        first.run("wait")
        jobs = json.loads(first.run("queue", "--json"))["jobs"]
    assert [each["state"] for each in jobs] == ["done"] * 3, jobs
    assert (first.folder / "result.txt").read_text() == "0.0\n"
    for name in ("small", "small-2", "plain"):
        events = read(first.folder / "runs" / name / "events.jsonl")
        assert sum(each["kind"] == "stopped" and each["ok"] for each in events) == 1
        if name != "plain":
            counts = audit(events)
            assert (counts.num_lost, counts.num_repeated) == (0, 0)
            assert [e for e in events if e["kind"] == "summary"][-1]["epochs"] == NUM_EPOCHS


def test_a_script_that_raises_at_once_fails_on_the_machine_of_the_pool(tmp_path):
    with private_network(tmp_path, "first") as (first,):
        (first.folder / "broken.py").write_text("raise KeyError('income')")
        pool = first.start("pool")
        first.run("submit", "run", "broken.py")
        pool.await_output("broken has failed on first: the script raised KeyError", timeout_s=180)
        assert "KeyError: 'income'" in first.run("wait", "broken", exit_code=1)


def test_a_long_job_gets_an_empty_machine_and_uses_timed_rounds(tmp_path):
    with private_network(tmp_path, "first", "second") as (first, second):
        write_long_job(first.folder)
        Site(first, second)
        first.run("submit", "train", "job.yaml")
        first.run("wait")
    check_timed_run(first.folder / "runs/small", delivered_loss(first.folder))
