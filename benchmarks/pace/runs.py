"""Runs one cell on emulated hosts, and collects their logs, traffic and memory."""

from __future__ import annotations

import json
import multiprocessing
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks import ROOT
from benchmarks.common.report import Row
from benchmarks.pace import analysis, data
from benchmarks.pace.shapes import (
    CELL_VARIABLE,
    CLASSES,
    LOG_VARIABLE,
    MAX_TOKENS,
    SHAPES,
    SPEED_VARIABLE,
    Cell,
)
from benchmarks.testbed import Bed, Host, isolated_bed, testbed, why_not_isolated
from benchmarks.testbed.isolated import NOT_INHERITED
from benchmarks.testbed.machines import Machine

PORT = 7000
POLL_S, MEMORY_EVERY_S = 0.05, 1.0
WORKLOADS = "benchmarks.pace.workloads"


@dataclass(frozen=True)
class Setup:
    """What all runs share. `source` is the checkout whose Coterie is measured."""

    source: Path
    store: Path
    libraries_python: Path
    timeout_s: float
    keep: Path | None = None


class RunFailed(Exception):
    """A command of a cell failed or took too long."""


def job(cell: Cell, address: str) -> dict[str, Any]:
    """Return the keys of Coterie's job, apart from the task and its limits."""
    keys: dict[str, Any] = {"name": "pace", "seed": cell.seed, "agents.local": 1}
    if cell.hosts > 1:
        keys |= {"listen": address, "keys_folder": "keys", "share_data": True}
        keys |= {"agents.remote": cell.hosts - 1, "agents.join_timeout_s": 600}
        keys["agents.share_evaluation"] = True  # as with --invite
    return keys


def task(cell: Cell) -> dict[str, Any]:
    shape = SHAPES[cell.shape]
    if shape.data == "photos":
        keys = {"kind": "images", "train": "data/train", "test": "data/test", "classes": CLASSES}
        return keys | {"model": f"{WORKLOADS}:photo_model", "size": [cell.side_pixels] * 2}
    if shape.data == "texts":
        keys = {"kind": "table", "train": "data/train.csv", "test": "data/test.csv"}
        keys |= {"label": "label", "classes": CLASSES, "pretrained": "./encoder"}
        column = {"name": "text", "type": "text", "max_tokens": MAX_TOKENS}
        return keys | {"columns": [column], "model": f"{WORKLOADS}:text_head"}
    parts = ("train", "test")
    keys = {part: {"call": f"{WORKLOADS}:dataset", "with": {"part": part}} for part in parts}
    return keys | {"model": f"{WORKLOADS}:Paced"}


def data_folder(cell: Cell, setup: Setup) -> Path:
    """Return the folder that hosts with the data see as `data`, and write it if it is missing."""
    kind = SHAPES[cell.shape].data
    if kind == "photos":
        return data.photo_folder(setup.store, cell.num_train)
    if kind == "texts":
        folder = data.text_folder(setup.store, cell.num_train)
        if not (folder / "encoder/vocab.txt").exists():
            words = [setup.libraries_python, "-m", "benchmarks.pace.encoder", folder]
            subprocess.run(words, cwd=ROOT, check=True, stdout=sys.stderr)
        return folder
    (folder := setup.store / "empty").mkdir(parents=True, exist_ok=True)
    return folder


class Cluster:
    """Hosts that each have their own name, boot ID, home and working folder.

    These folders lie on this machine's disk, because a cache of images would fill a testbed's own.
    """

    def __init__(
        self, bed: Bed, machines: Mapping[str, Machine], cell: Cell, setup: Setup, folder: Path
    ) -> None:
        self.bed = bed
        self.folder = folder
        self._machines = machines
        self._cell = cell
        self._setup = setup
        needs_libraries = cell.shape == "trainer" or SHAPES[cell.shape].data == "texts"
        self._python = str(setup.libraries_python) if needs_libraries else sys.executable
        for name in cell.names:
            for part in ("home", "work", "tmp"):
                (folder / name / part).mkdir(parents=True)

    def work(self, name: str) -> Path:
        return self.folder / name / "work"

    def start(self, name: str, *words: str, **variables: str) -> subprocess.Popen[str]:
        """Start Python on a host."""
        machine = self._machines.get(name)
        unset = [key for key in os.environ if key.startswith((*NOT_INHERITED, "PYTHONDONT"))]
        prefix = [*(machine.enter() if machine else ()), "env", "-C", str(self.work(name))]
        prefix += [f"--unset={key}" for key in unset]
        env = self._environment(name) | variables
        with (self.folder / f"{name}.log").open("a") as log:
            words = (*prefix, self._python, *words)
            return self.bed.run(name, words, env, stdout=log, stderr=log)

    def signal_programs(self, name: str, number: signal.Signals) -> None:
        self._machines[name].signal_programs(number)

    def _environment(self, name: str) -> dict[str, str]:
        cell = self._cell
        env = {"PYTHONPATH": ""}
        if cell.has_emulated_gpu:
            from tests.support import emulated_cuda

            env = {k: v for k, v in emulated_cuda.environment().items() if v != os.environ.get(k)}
        if cell.is_prepared and (self.work(name) / "data").exists():
            env["HF_ASSETS_CACHE"] = str(self._setup.store / "prepared")
        sources = [str(self._setup.source / "src"), str(ROOT), env["PYTHONPATH"]]
        return env | {
            "PYTHONPATH": os.pathsep.join(filter(None, sources)),
            "HOME": str(self.folder / name / "home"),
            "TMPDIR": str(self.folder / name / "tmp"),
            "HF_HUB_OFFLINE": "1",
            CELL_VARIABLE: json.dumps(asdict(cell)),
            SPEED_VARIABLE: str(cell.speeds[cell.names.index(name) % len(cell.speeds)]),
            LOG_VARIABLE: str(self.folder / f"{name}.device.jsonl"),
        }


@contextmanager
def cluster(
    cell: Cell, setup: Setup, folder: Path, kind: Callable[..., Cluster] = Cluster
) -> Iterator[Cluster]:
    """Use the isolated testbed only for latency, because its switch costs much CPU time."""
    if why := why_not_isolated():
        raise SystemExit(f"This machine cannot emulate hosts ({why}). Run as root on Linux.")
    delay_s = cell.slowdown * cell.round_trip_ms / 4000
    hosts = [
        Host(name, mbit=cell.mbit / cell.slowdown / cell.shrink, delay_s=delay_s)
        for name in cell.names
    ]
    machines: dict[str, Machine] = {}
    with ExitStack() as after, (isolated_bed if delay_s else testbed)(hosts) as bed:
        for name in () if delay_s else cell.names:
            machines[name] = Machine(bed.name, name)
            after.callback(machines[name].await_end)
        try:
            yield kind(bed, machines, cell, setup, folder)
        finally:  # Forked commands hold the pipes whose closing would remove the testbed.
            for command in multiprocessing.active_children():
                command.kill()
            for machine in machines.values():
                machine.signal_programs(signal.SIGKILL)


def install(hosts: Cluster, cell: Cell, source: Path) -> None:
    """Give the hosts their files."""
    first, *others = cell.names
    for name in [first] if cell.side == "coterie" else cell.names:
        (hosts.work(name) / "data").symlink_to(source)
    for name in cell.names:
        if SHAPES[cell.shape].data == "texts":
            shutil.copytree(source / "encoder", hosts.work(name) / "encoder")
        if cell.shape == "trainer":
            shutil.copy(Path(__file__).with_name("trainer_script.py"), hosts.work(name))
    if cell.is_prepared and hosts.start(first, "-m", "benchmarks.pace.prepare").wait():
        raise RunFailed(_last_output(hosts, first))
    if cell.is_coterie and others:
        if hosts.start(first, "-m", "coterie.cli", "keys", "keys").wait():
            raise RunFailed(_last_output(hosts, first))
        for name in others:
            shutil.copy(hosts.work(first) / "keys/join.key", hosts.work(name))


def start_plain(hosts: Cluster, cell: Cell) -> list[subprocess.Popen[str]]:
    module = "trainer_script" if cell.shape == "trainer" else "plain_loop"
    group = {"MASTER_ADDR": hosts.bed.address_of(cell.names[0]), "MASTER_PORT": str(PORT)}
    group |= {"WORLD_SIZE": str(cell.hosts), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
    commands = []
    for rank, name in enumerate(cell.names):
        variables = group | {"RANK": str(rank)} if cell.hosts > 1 else {}
        commands.append(hosts.start(name, "-m", f"benchmarks.pace.{module}", **variables))
    return commands


def start_coterie(hosts: Cluster, cell: Cell) -> list[subprocess.Popen[str]]:
    return [start_leader(hosts, cell), *(start_joiner(hosts, name) for name in cell.names[1:])]


def start_leader(hosts: Cluster, cell: Cell) -> subprocess.Popen[str]:
    first = cell.names[0]
    address = f"{hosts.bed.address_of(first)}:{PORT}"
    settings = [f"{key}={json.dumps(value)}" for key, value in job(cell, address).items()]
    options = [f"--set={each}" for each in (*settings, *cell.settings)]
    if cell.shape == "trainer":
        words = ["run", *options, "trainer_script.py"]
    else:
        keys = {"name": "pace", "task": task(cell), "optimizer": f"{WORKLOADS}:optimizer"}
        keys |= {"batch": SHAPES[cell.shape].batch, "until": {"epochs": cell.epochs}}
        keys["best"] = "test_loss"  # It falls in every epoch, as that of a real model would.
        (hosts.work(first) / "job.yaml").write_text(json.dumps(keys))
        words = ["train", "job.yaml", *options]
    return hosts.start(first, "-m", "coterie.cli", *words)


def start_joiner(hosts: Cluster, name: str) -> subprocess.Popen[str]:
    address = f"{hosts.bed.address_of(next(iter(hosts.bed.hosts)))}:{PORT}"
    words = ["join", address, "--key", "join.key", "--wait", "--allow", WORKLOADS, "--name", name]
    return hosts.start(name, "-m", "coterie.cli", *words)


def private_bytes(pid: int) -> int:
    """Return the anonymous memory of a process tree. Pages that forks share count once."""
    total_kib = 0
    with suppress(psutil.NoSuchProcess):
        for process in (root := psutil.Process(pid), *root.children(recursive=True)):
            with suppress(OSError):
                text = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
                total_kib += sum(map(int, re.findall(r"Pss_Anon: +(\d+)", text)))
    return 1024 * total_kib


def watch(hosts: Cluster, commands: Sequence[subprocess.Popen[str]], timeout_s: float) -> int:
    """Wait for the first host's command, and return the peak of its private memory."""
    deadline_s = time.monotonic() + timeout_s
    peak_bytes = 0
    sampled_s = 0.0
    while True:
        codes = [command.poll() for command in commands]
        if codes[0] == 0:
            return peak_bytes
        for name, code in zip(hosts.bed.hosts, codes, strict=True):
            if code:
                raise RunFailed(_last_output(hosts, name))
        if time.monotonic() > deadline_s:
            raise RunFailed(f"The run took over {timeout_s:g} s. Raise --timeout-s.")
        if time.monotonic() > sampled_s + MEMORY_EVERY_S * len(commands):
            peak_bytes = max(peak_bytes, private_bytes(commands[0].pid))
            sampled_s = time.monotonic()
        time.sleep(POLL_S)


def _last_output(hosts: Cluster, name: str) -> str:
    return f"{name} failed:\n{(hosts.folder / f'{name}.log').read_text()[-3000:]}"


def read_lines(*paths: Path) -> list[Row]:
    """Read JSON lines. A host that was stopped may have left an incomplete one."""
    texts = (path.read_text() for path in paths if path.exists())
    return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]


def _run(cell: Cell, setup: Setup, folder: Path, kind: Callable[..., Cluster]) -> Row:
    source = data_folder(cell, setup)
    files_bytes = sum(len(path.read_bytes()) for path in source.glob("train/*/*.jpg"))
    with cluster(cell, setup, folder, kind) as hosts:
        install(hosts, cell, source)
        began_s = time.time()
        commands = (start_coterie if cell.is_coterie else start_plain)(hosts, cell)
        peak_bytes = watch(hosts, commands, setup.timeout_s)
        ended_s = time.time()
        sent_bytes = sum(each.sent_bytes for each in hosts.bed.bytes().values())
        cpu_s = sum(map(hosts.bed.cpu_seconds, cell.names))
    devices = {name: read_lines(folder / f"{name}.device.jsonl") for name in cell.names}
    events = read_lines(
        *folder.glob("*/work/events.jsonl"), *folder.glob("*/work/runs/*/events.jsonl")
    )
    return {
        **analysis.summarize_run(devices, events, (began_s, ended_s), cell.num_train, cell.epochs),
        "sent_bytes": sent_bytes,
        "files_bytes": files_bytes,
        "private_bytes": peak_bytes,
        "cores": cpu_s / (ended_s - began_s),
    }


def measure(cell: Cell, setup: Setup, kind: Callable[..., Cluster] = Cluster) -> Row:
    """Run a cell with empty caches. Its files were just read, so they are in the page cache."""
    with run_folder(cell, setup) as folder:
        return _run(cell, setup, folder, kind)


@contextmanager
def run_folder(cell: Cell, setup: Setup) -> Iterator[Path]:
    """Yield a temporary folder for the hosts, and keep its logs if the setup asks for that."""
    # The exit handlers of a forked command would delete a `TemporaryDirectory`.
    name = tempfile.mkdtemp(prefix="pace-")
    try:
        yield Path(name)
    finally:
        if setup.keep:
            label = f"{cell.shape}-{cell.side}-{cell.hosts}-{cell.num_train}-{cell.seed}-"
            setup.keep.mkdir(parents=True, exist_ok=True)
            kept = Path(tempfile.mkdtemp(prefix=label, dir=setup.keep))
            for pattern in ("*.log", "*.jsonl", "host0/work/runs/*/events.jsonl"):
                for path in Path(name).glob(pattern):
                    shutil.copy(path, kept)
        shutil.rmtree(name)
