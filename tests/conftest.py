"""How property tests behave everywhere, and a desk from which the commands are used for real."""

from __future__ import annotations

import atexit
import functools
import gc
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import copy_context
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import pytest
import typer.testing
import yaml
from hypothesis import settings

from coterie.runs.log.event_log import follow, read

pytest.register_assert_rewrite("tests.support")

from tests.support import warm_start  # noqa: E402
from tests.support.emulated_cuda import python_path  # noqa: E402
from tests.support.patience import CHECK_S, Patience  # noqa: E402

os.environ["OMP_NUM_THREADS"] = "1"  # before torch is loaded: tests run beside one another
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
# Most tests compare exact values. Those in test_cpu_kernels.py let kernels round activations.
os.environ.setdefault("COTERIE_KERNEL", "portable")
os.environ["COTERIE_KEEP_AWAKE"] = "off"  # It would contact the services of the desktop.
os.environ["COTERIE_MEASUREMENTS"] = "off"  # Tests neither read nor write the user's cache.
os.environ["HF_ASSETS_CACHE"] = tempfile.mkdtemp(prefix="coterie-cache-")
atexit.register(shutil.rmtree, os.environ["HF_ASSETS_CACHE"], ignore_errors=True)
# Only the hosts of tests/support/private_network.py may send discovery packets. All other child
# processes inherit the variable, and this process cannot even import the library.
os.environ["XDG_CONFIG_HOME"] = os.path.join(os.environ["HF_ASSETS_CACHE"], "config")
os.environ["COTERIE_DISCOVERY"] = "off"
sys.modules["zeroconf"] = None
# A shell starts background jobs with SIGINT ignored, which tests of Ctrl-C would inherit.
signal.signal(signal.SIGINT, signal.default_int_handler)
settings.register_profile("coterie", deadline=None, derandomize=True)
settings.register_profile("thousands", deadline=None, max_examples=2000, print_blob=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "coterie"))

gc.set_threshold(50_000)  # With the default, garbage collection takes a tenth of the time.

pytest_plugins = [
    "tests.support.coordinator_harness",
    "tests.support.costs",
    "tests.support.history",
    "tests.support.tiers",
]
SOURCES = Path(__file__).parents[1] / "src"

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
        return self.python("-m", "coterie.cli", *words)

    def python(self, *words: object) -> subprocess.Popen[str]:
        """Start Python with the package at hand."""
        process = subprocess.Popen(
            [sys.executable, *map(str, words)],
            cwd=self.folder,
            env={**os.environ, "PYTHONPATH": python_path(SOURCES), "COLUMNS": "200"},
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


@contextmanager
def _set_up(folder: Path) -> Iterator[Desk]:
    (folder / "shop.py").write_text(TASK)
    desk = Desk(folder)
    try:
        yield desk
    finally:
        desk.clear()


@contextmanager
def _forgetting_imports(folder: Path) -> Iterator[Path]:
    """Forget the modules of a folder afterwards, because other tests use the same names."""
    known = set(sys.modules)
    yield folder
    for name in set(sys.modules) - known:
        file = getattr(sys.modules[name], "__dict__", {}).get("__file__")
        if file and Path(file).is_relative_to(folder):
            del sys.modules[name]
    sys.path[:] = [each for each in sys.path if not Path(each).is_relative_to(folder)]


def pytest_configure():
    warm_start.install()
    # Typer builds all commands again for each invocation. Without this name, tests are only slower.
    if build := getattr(typer.testing, "_get_command", None):
        typer.testing._get_command = functools.cache(build)


def pytest_collection_finish():
    gc.freeze()  # else each full collection searches all modules and tests: half a second


@pytest.fixture(scope="module", autouse=True)
def _freeze_imported_modules() -> None:
    """Keep full garbage collections short although earlier tests have imported large libraries."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    is_wanted = os.environ.get("WARM_START") != "off"
    warm_start.is_enabled = is_wanted and not item.get_closest_marker("cold")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    # A script's hooks are context variables, which would change the gradients of later tests.
    runner = item.config.pluginmanager.get_plugin("runner")
    return copy_context().run(runner.pytest_runtest_protocol, item, nextitem)


@pytest.fixture(autouse=True)
def _repeatable_drafts() -> Iterator[None]:
    """Give speculative decoding a clock that counts calls, so that drafts do not depend on load."""
    with pytest.MonkeyPatch.context() as patch:
        if module := sys.modules.get("coterie.llm.generation.speculation.speculator"):
            patch.setattr(module, "perf_counter", itertools.count().__next__)
        yield


@pytest.fixture(autouse=True)
def _repeatable_draws() -> None:
    """Keep a test's random tensors independent of the tests that ran before it."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(2**20)  # Tests choose small seeds themselves.


@pytest.fixture(autouse=True)
def _as_many_threads_as_before() -> Iterator[None]:
    """Fail a test that leaves torch with more threads: all later ones would wait for them."""
    yield
    if "torch" in sys.modules and (num := sys.modules["torch"].get_num_threads()) > 1:
        sys.modules["torch"].set_num_threads(1)
        raise AssertionError(f"expected one thread of torch after the test, found {num}")


@pytest.fixture
def tmp_path(tmp_path: Path) -> Iterator[Path]:
    with _forgetting_imports(tmp_path):
        yield tmp_path


@pytest.fixture
def desk(tmp_path: Path) -> Iterator[Desk]:
    """A desk of one test's own."""
    with _set_up(tmp_path) as desk:
        yield desk


@pytest.fixture(scope="module")
def shared_desk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Desk]:
    """A desk that the tests of a module share."""
    with _forgetting_imports(tmp_path_factory.mktemp("desk")) as folder, _set_up(folder) as desk:
        yield desk
