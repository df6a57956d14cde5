"""A folder with a small job, from which tests start the installed command as users do."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil
import yaml

from coterie.runs.log.event_log import follow, read
from tests.support.emulated_cuda import python_path
from tests.support.patience import CHECK_S, Patience

SOURCES = Path(__file__).parents[2] / "src"

# Samples come from a slow disk: devices are then worth adding up, however few cores there are.
TASK = """
import time

import torch
from torch import nn
from torch.utils.data import TensorDataset

MS_PER_SAMPLE = 0.2


def net(width=8):
    return nn.Sequential(nn.Linear(8, width), nn.ReLU(), nn.Linear(width, 4))


class FromDisk(TensorDataset):
    ms_per_sample = MS_PER_SAMPLE

    def __getitems__(self, indices):
        time.sleep(self.ms_per_sample / 1e3 * len(indices))
        return [self[i] for i in indices]


def samples(num=512, kind=TensorDataset):
    inputs = torch.randn(num, 8, generator=torch.Generator().manual_seed(0))
    return kind(inputs, inputs[:, :4].argmax(dim=1))


def from_disk(num=512, ms_per_sample=MS_PER_SAMPLE):
    read = samples(num, FromDisk)
    read.ms_per_sample = ms_per_sample
    return read


def accuracy(predictions, targets):
    return (predictions.argmax(dim=1) == targets).double().mean().item()
"""

JOB: dict[str, Any] = {
    "name": "small",
    "task": {
        "model": "shop:net",
        "train": "shop:from_disk",
        "test": "shop:samples",
        "metrics": {"accuracy": "shop:accuracy"},
    },
    "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.1, "momentum": 0.9}},
    "batch": 64,
    "until": {"steps": 30},
    "strategy": "all-reduce",
    "agents": 2,
}


def _find_script() -> Path:
    """Return the installed command. Some environments use that of `.venv`, which they extend."""
    for distribution in metadata.distributions(name="coterie"):
        for file in distribution.files or ():
            if file.name in ("coterie", "coterie.exe"):
                return Path(os.path.normpath(file.locate()))
    return Path(sys.executable).with_name("coterie")


def _is_checkout_installed() -> bool:
    editable = {"url": SOURCES.parent.as_uri(), "dir_info": {"editable": True}}
    origins = [each.read_text("direct_url.json") for each in metadata.distributions(name="coterie")]
    return editable in [json.loads(origin) for origin in origins if origin]


# Unlike `python -m coterie.cli`, the script does not import from the working folder.
COTERIE = str(_find_script())
IS_CHECKOUT_INSTALLED = _is_checkout_installed()


def command_variables() -> dict[str, str]:
    """Return the environment of a command. Like a user's, it normally has no `PYTHONPATH`."""
    variables = os.environ | {"COLUMNS": "200"}
    variables.pop("PYTHONPATH", None)
    folders = [] if IS_CHECKOUT_INSTALLED else [SOURCES]
    if path := python_path(*folders):
        variables["PYTHONPATH"] = path
    return variables


@dataclass(frozen=True)
class Finished:
    """What a command came to."""

    code: int
    out: str
    err: str

    @property
    def answer(self) -> dict[str, Any]:
        """The line of JSON that `--json` ends with."""
        answer: dict[str, Any] = json.loads(self.out.splitlines()[-1])
        return answer


@dataclass
class Desk:
    """A folder with a task, from which commands are run as a user would."""

    folder: Path
    begun: list[subprocess.Popen[str]] = field(default_factory=list)

    def job(self, name: str = "job", /, **changes: Any) -> Path:
        """Write a job file: the small job with some keys changed, those set to None left out."""
        path = self.folder / f"{name}.yaml"
        job = {key: value for key, value in {**JOB, **changes}.items() if value is not None}
        path.write_text(yaml.safe_dump(job))
        return path

    @property
    def runs(self) -> Path:
        """Where runs are kept."""
        return self.folder / "runs"

    def start(self, *words: object) -> subprocess.Popen[str]:
        """Start a command."""
        return self.python(COTERIE, *words)

    def python(self, *words: object) -> subprocess.Popen[str]:
        """Start Python, which imports the code of this checkout."""
        process = subprocess.Popen(
            [sys.executable, *map(str, words)],
            cwd=self.folder,
            env=command_variables(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.begun.append(process)
        return process

    def finish(self, process: subprocess.Popen[str]) -> Finished:
        """Wait for a command's end."""
        patience = self._patience()
        while True:
            try:
                out, err = process.communicate(timeout=CHECK_S)
            except subprocess.TimeoutExpired:
                assert not patience.is_over(), f"it did not end: {process.args}"
            else:
                return Finished(process.returncode, out, err)

    def run(self, *words: object) -> Finished:
        """Run a command to its end."""
        return self.finish(self.start(*words))

    def train(self, *words: object) -> Finished:
        """Run `coterie train` to its end."""
        return self.run("train", *words, "--json", "--runs", self.runs)

    def events(self, run: str = "small") -> list[dict[str, Any]]:
        """The events of a run so far."""
        return read(self.runs / run / "events.jsonl")

    def await_event(
        self, wanted: Callable[[dict[str, Any]], bool], run: str = "small"
    ) -> dict[str, Any]:
        """The first event of a run that is wanted, once it has happened."""
        path = self.runs / run / "events.jsonl"
        for event in follow(path, until=self._patience().is_over):
            if wanted(event):
                return event
        kinds = [event["kind"] for event in self.events(run)] if path.exists() else "no log"
        raise AssertionError(f"what was waited for did not happen in {run}: {kinds}")

    def agent(self, name: str, run: str = "small") -> psutil.Process:
        """The newest process of an agent."""
        told = [e for e in self.events(run) if e["kind"] == "agent" and e["member"] == name]
        return psutil.Process([e["pid"] for e in told if "pid" in e][-1])

    def coordinator(self) -> psutil.Process:
        """Return the process of the coordinator."""
        return next(
            p
            for p in self.processes()
            if "coterie.launch.processes.coordinator_process" in p.cmdline()
        )

    def processes(self) -> list[psutil.Process]:
        """Those alive whose command line mentions this desk."""
        found = []
        for process in psutil.process_iter():
            try:
                mine = any(str(self.folder) in word for word in process.cmdline())
                if mine and process.status() != psutil.STATUS_ZOMBIE:
                    found.append(process)
            except psutil.NoSuchProcess:
                continue
        return found

    def await_empty(self) -> list[psutil.Process]:
        """Those that are still alive although they were given time to end."""
        patience = self._patience()
        while (alive := self.processes()) and not patience.is_over():
            psutil.wait_procs(alive, timeout=CHECK_S)
        return alive

    def _patience(self) -> Patience:
        begun = [process.pid for process in self.begun]
        return Patience(lambda: {*begun, *(process.pid for process in self.processes())})

    def clear(self) -> None:
        """End whatever a failed test has left behind."""
        for process in self.begun:
            if process.poll() is None:
                process.kill()
            process.communicate()
        for left in self.processes():
            left.kill()
