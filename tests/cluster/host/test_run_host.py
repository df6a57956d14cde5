"""Rounds, ranks, split training and serving respond alike to the failures that a host handles."""

import re
import shlex
import socket
import time
from contextlib import suppress

import psutil
import pytest

from coterie.runs.log.audit import audit
from tests.support.served_run import infer, make_run
from tests.support.split_runs import NUM_STEPS, TIMEOUT_S, check_undisturbed, write_job

pytestmark = [pytest.mark.processes, pytest.mark.slow]

DDP_SCRIPT = """
import os, time, torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1, bias=False))
torch.nn.init.zeros_(model.module.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
ones = torch.ones(240, 1)
for batch in DataLoader(ones, sampler=DistributedSampler(ones)):
    time.sleep(0.4 * os.path.exists("brake"))
    optimizer.zero_grad()
    (-model(batch)).sum().backward()
    optimizer.step()
if dist.get_rank() == 0:
    open("steps.txt", "w").write(str(int(model.module.weight)))
"""


def eventually(find):
    """Return the first true value that a function gives."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while not (found := find()):
        assert time.monotonic() < deadline_s
        time.sleep(0.1)
    return found


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


class Run:
    """A run on two local agents, which is slow until `finish` is called."""

    worker_name = "agent-1"
    refusal = "key expired"
    host_module = "coordinator_process"

    def __init__(self, desk, *settings):
        self.desk = desk
        self.folder = desk.runs / "run"
        (desk.folder / "brake").touch()
        settings = ("checkpoint_every_s=1", *settings)
        self.options = ["--runs", desk.runs, *(f"--set={each}" for each in settings)]
        self.command = desk.start(*self.words())
        self.await_work()
        self.endpoint = self.events("run")[0]["endpoint"]
        self.key = self.folder / "join.key"

    def events(self, kind):
        if not (self.folder / "events.jsonl").exists():
            return []
        return [event for event in self.desk.events("run") if event["kind"] == kind]

    def await_work(self):
        """Wait for a checkpoint that is newer than this call."""
        num_before = len(self.events("checkpoint"))
        eventually(lambda: len(self.events("checkpoint")) > num_before or self.command.poll())
        assert self.command.poll() is None, self.desk.finish(self.command)

    def worker(self):
        return self.desk.agent(self.worker_name, "run")

    def host(self):
        return next(p for p in self.desk.processes() if self.host_module in " ".join(p.cmdline()))

    def expired_key(self):
        return self.folder / "guest.key"

    def return_after_kill(self):
        eventually(lambda: self.events("coordinator"))

    def return_after_sigterm(self):
        assert self.events("stopped")[-1]["reason"] == "interrupted"
        self.command = self.desk.start(*self.words("--resume"))

    def finish(self):
        (self.desk.folder / "brake").unlink()
        finished = self.desk.finish(self.command)
        assert finished.code == 0, finished
        assert {key.name for key in self.folder.glob("*.key")} <= {"samples.key"}
        assert not self.desk.await_empty()
        self.check_result()


class Rounds(Run):
    def words(self, *more):
        job = self.desk.folder / "job.yaml"
        if not job.exists():
            agents = {"local": 2, "use_all": True}
            write_job(job.parent, agents=agents, strategy="all-reduce", until={"epochs": 3})
        whole = "--set=task.blocks=null", "--set=task.stages=null"
        return "train", job, *whole, *self.options, *more

    def check_result(self):
        audited = audit(self.desk.events("run"))
        assert (audited.epochs, audited.is_exact) == ((0, 1, 2), True)


class Ranks(Run):
    def words(self, *more):
        (self.desk.folder / "run.py").write_text(DDP_SCRIPT)
        agents = "--agents", 2, "--ranks", 2, "--set=agents.use_all=true"
        return "run", *agents, *self.options, *more, "run.py"

    def check_result(self):
        assert (self.desk.folder / "steps.txt").read_text() == str(NUM_STEPS)


class Split(Run):
    host_module = "split_process"

    def words(self, *more):
        job = self.desk.folder / "job.yaml"
        if not job.exists():
            write_job(job.parent, agents={"local": 2})
        return "train", job, *self.options, *more

    def check_result(self):
        check_undisturbed(self.folder, self.desk.folder / "job.yaml")


class Server:
    """A server with two local replicas. Its command is the host, so the user restarts it."""

    worker_name = "replica-1"
    refusal = "Another run"

    def __init__(self, desk, *settings):
        self.desk = desk
        self.folder = make_run(desk.runs)
        self.port = free_port()
        self.endpoint = f"127.0.0.1:{free_port()}"
        self._start()

    def _start(self):
        options = "--replicas", 2, "--port", self.port, "--listen", self.endpoint
        self.command = self.desk.start("serve", self.folder, "--runs", self.desk.runs, *options)
        printed = (re.search(r"--key (\S+)", line) for line in self.command.stdout)
        (self.key,) = shlex.split(next(filter(None, printed))[1])
        self.await_work()

    def await_work(self):
        def respond():
            with suppress(OSError):
                return infer(f"http://127.0.0.1:{self.port}")

        assert eventually(respond) == [2, 4]

    def worker(self):
        def find():
            replicas = psutil.Process(self.command.pid).children()
            running = [p for p in replicas if p.status() != psutil.STATUS_ZOMBIE]
            return [p for p in running if self.worker_name in p.cmdline()]

        return eventually(find)[0]

    def host(self):
        return psutil.Process(self.command.pid)

    def expired_key(self):
        """A server has no temporary key. Its key expires when it ends."""
        earlier = self.key
        self.finish()
        self._start()
        return earlier

    def return_after_kill(self):
        self.desk.finish(self.command)
        assert not self.desk.await_empty()
        self._start()

    def return_after_sigterm(self):
        self._start()

    def finish(self):
        self.await_work()
        self.command.terminate()
        self.desk.finish(self.command)
        assert not self.desk.await_empty()


every_mode = pytest.mark.parametrize("mode", [Rounds, Ranks, Split, Server])


def join(work, key, name):
    return work.desk.run("join", work.endpoint, "--key", key, "--name", name)


@every_mode
def test_a_killed_worker_is_restarted(desk, mode):
    work = mode(desk)
    first = work.worker()
    first.kill()

    def is_replaced():
        with suppress(psutil.NoSuchProcess):
            return work.worker().pid != first.pid

    eventually(is_replaced)
    work.await_work()
    work.finish()


@every_mode
def test_the_work_goes_on_at_the_same_address_after_a_killed_host(desk, mode):
    work = mode(desk)
    work.host().kill()
    work.return_after_kill()
    work.await_work()
    assert "already an agent" in join(work, work.key, work.worker_name).err
    work.finish()


@every_mode
def test_an_expired_key_is_refused(desk, mode):
    work = mode(desk, "agents.key_minutes=0.001")
    refused = join(work, work.expired_key(), "ann")
    assert refused.code != 0
    assert work.refusal in refused.err
    work.finish()


@every_mode
def test_a_taken_name_is_refused(desk, mode):
    work = mode(desk)
    first = work.worker()
    refused = join(work, work.key, work.worker_name)
    assert refused.code != 0
    assert f"already an agent named {work.worker_name}" in refused.err
    assert work.worker() == first
    work.finish()


@every_mode
def test_sigterm_leaves_no_process_and_loses_no_work(desk, mode):
    work = mode(desk)
    work.command.terminate()
    desk.finish(work.command)
    assert not desk.await_empty()
    work.return_after_sigterm()
    work.finish()


def test_a_drill_kills_a_stage(desk):
    work = Split(desk, "drill={kill: agent-1, at: 0.02}")
    eventually(lambda: work.events("fault"))
    work.finish()
    assert work.events("summary")[0]["kills_survived"] == 1


def test_a_stage_stays_admitted_after_its_key_has_expired_and_the_host_was_killed(desk):
    settings = "agents={local: 1, remote: 1, key_minutes: 60}"
    joined = []

    class Joined(Split):
        def await_work(self):
            if not joined:
                self.endpoint = eventually(lambda: self.events("run"))[0]["endpoint"]
                key = self.expired_key()
                joined.append(desk.start("join", self.endpoint, "--key", key, "--name", "ann"))
            super().await_work()

    work = Joined(desk, settings)
    work.host().suspend()
    guests = work.folder / "guests"  # Its first line is the time at which the key expires.
    guests.write_text("0.0\n" + guests.read_text().partition("\n")[2])
    work.host().kill()
    work.return_after_kill()
    work.await_work()
    assert "key expired" in join(work, work.expired_key(), "bob").err
    work.finish()
    assert work.events("summary")[0]["shares"].keys() == {"agent-0", "ann"}
