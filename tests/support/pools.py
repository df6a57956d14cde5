"""Runs each kind of pool with one local and one joined agent, as users start them."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from coterie.cluster.transport.control.key_files import write_key_files
from coterie.runs.log.event_log import read
from tests.support import warm_start
from tests.support.desk import COTERIE
from tests.support.served_run import infer, make_run, save_weights

PATIENCE_S = 180
PYTHON_PATH = (Path(__file__).with_name("hanging"), Path(__file__).parents[2] / "src")
HANGING_VARIABLES = os.environ | {"PYTHONPATH": str(PYTHON_PATH[0])}


class Pool:
    """A subclass has the `command` of its owner, and can `check` and `update` the results."""

    local_name = "stage-0"

    def __init__(self, desk):
        self.desk, self.step = desk, 2
        write_key_files(desk.folder / "keys")
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.endpoint = f"127.0.0.1:{free.getsockname()[1]}"
        self.command = self.prepare()

    def start_owner(self):
        options = ("--listen", self.endpoint, "--keys", "keys", "--runs", self.desk.runs)
        self.owner = self._start("owner", *self.command, *options)

    def start_joined(self):
        options = ("--key", "keys/join.key", "--name", "joined", "--threads", 1, "--wait")
        self.joined = self._start("joined", "join", self.endpoint, *options)

    def _start(self, name, *words):
        path = os.pathsep.join(map(str, PYTHON_PATH))
        copies = warm_start.copies_with(HANGING_VARIABLES)
        with (self.desk.folder / f"{name}.log").open("a") as log, copies:
            process = subprocess.Popen(
                [sys.executable, COTERIE, *map(str, words)],
                cwd=self.desk.folder,
                env={
                    **os.environ,
                    "PYTHONPATH": path,
                    "HF_HOME": str(self.desk.folder / name),
                },
                stdout=log,
                stderr=log,
            )
        self.desk.begun.append(process)
        return process

    def children(self):
        return psutil.Process(self.owner.pid).children(recursive=True)

    def agent(self, place):
        """Return the name and the process of the "local" or the "joined" agent."""
        if place == "joined":
            return place, psutil.Process(self.joined.pid)
        commands = {each: each.as_dict(["cmdline"])["cmdline"] or [""] for each in self.children()}
        # The command line of a copy is padded with empty words.
        last_words = {each: " ".join(words).split()[-1:] for each, words in commands.items()}
        (process,) = [each for each, last in last_words.items() if last == [self.local_name]]
        return self.local_name, process

    def output(self, name):
        return (self.desk.folder / f"{name}.log").read_text()

    def events(self, kind):
        paths = sorted(self.desk.runs.glob("*/events.jsonl"), key=os.path.getmtime)
        return [event for path in paths for event in read(path) if event["kind"] == kind]

    def count(self, name, *states):
        """Count the events in which an agent, or a pipeline with it, got one of these states."""
        return sum(name in e["member"] and e["state"] in states for e in self.events("agent"))

    def num_arrivals(self, name):
        return self.count(name, "joined")

    def wait_until(self, is_done):
        deadline_s = time.monotonic() + PATIENCE_S
        while not is_done():
            is_hopeful = time.monotonic() < deadline_s and self.owner.poll() is None
            assert is_hopeful, self.output("owner") + self.output("joined")
            time.sleep(0.1)

    def works(self):
        """Return False while the pool refuses requests. A wrong response fails the test."""
        with suppress(OSError):
            self.check()
            return True
        return False

    @property
    def url(self):
        self.wait_until(lambda: self.events("run"))
        return self.events("run")[-1]["url"]


class Replicas(Pool):
    local_name, num_stages = "replica-0", 1

    def prepare(self):
        self.run = make_run(self.desk.runs)
        return "serve", "double", "--port", 0, "--stages", self.num_stages

    def num_arrivals(self, name):
        return self.count(name, "ready")

    def check(self):
        assert infer(self.url) == [self.step, 2 * self.step]

    def update(self):
        self.step += 1
        save_weights(self.run, self.step)
        self.wait_until(self._all_have_updated)

    def _all_have_updated(self):
        before = self._responses_by_replica()
        while before & self._responses_by_replica():
            if (response := infer(self.url)) != [self.step, 2 * self.step]:
                assert response == [self.step - 1, 2 * self.step - 2]
                return False
        return bool(before)

    def _responses_by_replica(self):
        with urllib.request.urlopen(f"{self.url}/metrics", timeout=PATIENCE_S) as page:
            return {line for line in page if line.startswith(b"coterie_replica_answers_total")}


class PredictionStages(Replicas):
    local_name, num_stages = "stage-0", 2


class GenerationStages(Pool):
    def prepare(self):
        pytest.importorskip("peft")
        self._save()
        return "serve", self.desk.folder / "run", "--port", 0, "--stages", 2

    def _save(self):
        import torch

        from tests.support.llm.split_generation import save_run

        model = save_run(self.desk.folder, 2, self.step)
        logits = model(input_ids=torch.tensor([[3, 4]])).logits[0, -1]
        self.expected = pytest.approx(logits.log_softmax(0).max().item(), abs=1e-3)

    def _logprob(self):
        body = {"model": "run", "prompt": [3, 4], "max_tokens": 1, "temperature": 0, "logprobs": 1}
        url, data = f"{self.url}/v1/completions", json.dumps(body).encode()
        with urllib.request.urlopen(url, data, PATIENCE_S) as response:
            return json.load(response)["choices"][0]["logprobs"]["token_logprobs"][0]

    def check(self):
        assert self._logprob() == self.expected

    def update(self):
        earlier, self.step = self._logprob(), self.step + 1
        self._save()
        assert earlier != self.expected
        self.wait_until(lambda: self._logprob() == self.expected)


class TrainingStages(Pool):
    local_name = "agent-0"

    def prepare(self):
        data = {"train": "shop:from_disk", "test": "shop:samples"}
        task = {"model": "shop:net", **data, "blocks": ".", "stages": 2}
        job = self.desk.job(task=task, until={"steps": 10**9}, strategy=None)
        return "up", job, "--agents", 1, "--continue"

    def check(self):
        num_epochs = len(self.events("epoch"))
        self.wait_until(lambda: len(self.events("epoch")) > num_epochs + 1)

    update = check  # These stages update their own weights.
