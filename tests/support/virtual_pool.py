"""A pool's real queue, loop and job processes, with imitated runs and machines, in virtual time.

Each job's process is a greenlet that advances once in each second.
"""

from __future__ import annotations

import itertools
import json
import os
import secrets
import sqlite3
import sys
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

from greenlet import getcurrent, greenlet

from coterie.cluster.transport.pairing.assignments import AgentExit, DeviceState
from coterie.cluster.workspaces.plan import Plan
from coterie.cluster.workspaces.tree import name_of
from coterie.machine.processes import fork_client
from coterie.pool import hosting, job_process, queued_inference, queued_run, running_jobs
from coterie.pool.decision.eligibility import Site
from coterie.pool.loop import PoolLoop
from coterie.pool.port import Machine
from coterie.pool.queue import Queue, Submission
from coterie.pool.run_claim import reserve_run
from coterie.pool.running_jobs import RunningJobs

SAVE_EVERY_STEPS = 10


def built_in_plan(folder: Path) -> str:
    """Return the plan of a job that has no files, packages or variables, as a submission has it."""
    plan = Plan(
        id=secrets.token_hex(6),
        kind="built-in",
        python=sys.executable,
        private_folder=str(folder / "private"),
        store=str(folder / "workspaces"),
        folder=name_of(folder),
    )
    plan.store_variables({})
    return plan.model_dump_json()


@dataclass
class JobProcess:
    pid: int
    job: int
    run_id: str
    body: greenlet
    port: int = 0  # once it listens
    has_sigterm: bool = False

    def poll(self):
        return 0 if self.body.dead else None


@dataclass
class Lender:
    name: str
    run_id: str = ""
    held: str = ""
    is_broken: bool = False
    unused_gpus: str = ""
    is_reachable: bool = True
    refuses: set[str] = field(default_factory=set)  # the names of jobs
    last_exit: AgentExit | None = None
    site: Site = field(default_factory=Site)
    keys: set[str] = field(default_factory=set)


class VirtualPool:
    def __init__(self, folder: Path, monkeypatch, names=("own", "second")):
        self.folder = folder
        self.queue = Queue(folder / "pool")
        self.machines = {name: Lender(name) for name in names}
        self.paired = set(names)
        self.processes: dict[int, JobProcess] = {}
        self.num_steps: dict[str, int] = {}
        self.saved = Counter()
        self.trained = Counter()  # including the steps that were repeated
        self.finishes = Counter()
        self.starts = defaultdict(list)
        self.failing: set[str] = set()
        self.told: list[str] = []
        self.now_s = self._boot_s = 0
        self._pids = itertools.count(1)
        self._patch(monkeypatch)
        self.start_pool()

    def _patch(self, monkeypatch):
        began_s = time.time()
        connect = sqlite3.connect

        def connect_without_syncing(*arguments, **options):
            (connection := connect(*arguments, **options)).execute("PRAGMA synchronous = OFF")
            return connection

        def dial(endpoints):
            ports = {str(each.port) for each in self.alive()}
            return {name: at.rpartition(":")[2] in ports for name, at in endpoints.items()}

        def send_signal(pid, number):
            self.processes[pid].has_sigterm = True

        calls = itertools.count()  # Times within one tick keep their order.
        monkeypatch.setattr(time, "time", lambda: began_s + self.now_s + next(calls) * 1e-6)
        monkeypatch.setattr(sqlite3, "connect", connect_without_syncing)
        monkeypatch.setattr(os, "fsync", lambda descriptor: None)
        monkeypatch.setattr(fork_client, "start_process", self._start_process)
        monkeypatch.setattr(job_process, "send_signal", send_signal)
        system = SimpleNamespace(getpid=lambda: getcurrent().pid)
        monkeypatch.setattr(job_process, "os", system)
        monkeypatch.setattr(job_process.psutil, "boot_time", lambda: self._boot_s)
        monkeypatch.setattr(hosting, "run_hosted", lambda queue, entry, at, keys, run: run())
        monkeypatch.setattr(queued_run, "train", self._train)
        monkeypatch.setattr(queued_inference, "infer", self._train)
        monkeypatch.setattr(running_jobs, "dial", dial)
        monkeypatch.setattr(running_jobs, "_free_port", lambda host, port: port)

    def start_pool(self):
        jobs = RunningJobs(self.queue, "127.0.0.1:7391")
        self.loop = PoolLoop(self.queue, jobs, self.told.append)
        self._pool_began_s = self.now_s

    def kill_pool(self):
        self.loop = None

    def reboot(self):
        for process in self.alive():
            self.kill(process)
        self._boot_s = time.time() + 0.5
        self.start_pool()

    def kill(self, process: JobProcess):
        process.body.throw()

    def alive(self):
        return [each for each in self.processes.values() if not each.body.dead]

    def submit(self, name, num_steps, priority=0, **values):
        folder, claim = reserve_run(self.folder / "runs", name)
        self.num_steps[name] = num_steps
        paths = {"folder": str(self.folder), "run_folder": str(folder), "claim": claim}
        paths["workspace"] = built_in_plan(self.queue.folder)
        return self.queue.add([Submission(**{"words": ["train"]} | paths | values)], priority)[0]

    def entry(self, name):
        return self.queue.find(name)[0]

    def devices_of(self, name):
        run_id = self.entry(name).run_id
        return {each.name for each in self.machines.values() if run_id and each.run_id == run_id}

    def log(self, name, kind, **fields):
        self._log(self.entry(name), kind, **fields)

    def run(self, seconds):
        for _ in range(seconds):
            self.now_s += 1
            for process in self.alive():
                process.body.switch()
            for machine in self.machines.values():
                self._poll(machine)
            if self.loop:
                if self.paired != self.machines.keys():
                    self.loop.forget_revoked(lambda: self.paired)
                self.loop.tick(self.now_s - self._pool_began_s)

    def run_until(self, is_reached, max_s=600):
        for _ in range(max_s):
            if is_reached():
                return
            self.run(1)
        raise AssertionError([(e.name, e.state, e.reason) for e in self.queue.entries()])

    def drain(self, max_s=600):
        self.run_until(lambda: not self.queue.active(), max_s)

    def _poll(self, machine: Lender):
        if machine.held or machine.run_id not in {each.run_id for each in self.alive()}:
            machine.run_id = ""
        if not (self.loop and machine.is_reachable and machine.name in self.paired):
            return
        values = {key: getattr(machine, key) for key in ("name", "run_id", "held", "last_exit")}
        values["is_broken"] = machine.is_broken
        values["unused_gpus"] = machine.unused_gpus
        state = DeviceState(memory_bytes=8 << 30, flops=1e10, **values)
        report = Machine(machine.name, machine.name, machine.name == "own", [state], machine.site)
        if (assignments := self.loop.assign(report)) is None:
            return
        machine.run_id = assignments[0].run_id if assignments else ""
        machine.keys |= {each.key for each in assignments}
        if assignments and assignments[0].job in machine.refuses:
            ended = {"run_id": machine.run_id, "exit_code": 2, "error": "No module named timm."}
            machine.last_exit = AgentExit(id=f"{self.now_s:08x}", **ended)
            machine.run_id = ""

    def _start_process(self, command, *arguments, **options):
        job, run_id, listen = command[-3:]

        body = greenlet(lambda: job_process.run(self.queue, int(job), run_id, listen))
        body.pid = next(self._pids)
        self.processes[body.pid] = JobProcess(body.pid, int(job), run_id, body)
        return self.processes[body.pid]

    def _train(self, entry, listen, keys, engine):
        process = self.processes[getcurrent().pid]
        name = entry.name
        assert sum(each.job == entry.id and each.port > 0 for each in self.alive()) == 0
        if self.finishes[name]:
            return 0, ""
        self.starts[name].append(self.now_s)
        process.body.parent.switch()
        if name in self.failing:
            return 1, "ZeroDivisionError: division by zero"
        process.port = int(listen.rpartition(":")[2])
        steps = self.saved[name]
        self._log(entry, "run")
        while steps < self.num_steps[name]:
            agents = [m for m in self.machines.values() if m.run_id == entry.run_id]
            num_agents = sum(each.is_reachable for each in agents)
            if not agents:
                steps = self.saved[name]
            if process.has_sigterm:
                self.saved[name] = steps if num_agents else self.saved[name]
                self._log(entry, "stopped", ok=False, reason="interrupted")
                return 130, ""
            for _ in range(min(num_agents, self.num_steps[name] - steps)):
                steps += 1
                self.trained[name] += 1
                self.saved[name] = self.saved[name] if steps % SAVE_EVERY_STEPS else steps
            if num_agents and not entry.submission.is_server:
                self._log_progress(entry, steps, num_agents)
            process.body.parent.switch()
        self.finishes[name] += 1
        self._log(entry, "stopped", ok=True, reason="steps")
        process.body.parent.switch()
        return 0, ""

    def _log_progress(self, entry, steps, per_s):
        total = self.num_steps[entry.name]
        figures = {"per_s": per_s, "fraction": steps / total, "eta_s": (total - steps) / per_s}
        elapsed_s = self.now_s - self.starts[entry.name][-1]
        self._log(entry, "progress", steps=steps, samples=steps, elapsed_s=elapsed_s, **figures)

    def _log(self, entry, kind, **fields):
        path = entry.submission.run_path / "events.jsonl"
        seq = path.read_bytes().count(b"\n") if path.exists() else 0
        with path.open("a") as log:
            print(json.dumps({"seq": seq, "time_s": time.time(), "kind": kind, **fields}), file=log)
