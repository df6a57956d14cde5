"""Trains a small model, and runs `coterie serve` on it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import psutil
import yaml

from benchmarks.common.ranks import free_port
from benchmarks.serving import serving_task
from benchmarks.serving.load import http_request, send_load

NUM_CONNECTIONS = 32
START_S = 120.0


@dataclass(frozen=True)
class Server:
    process: psutil.Process
    port: int
    request: bytes

    def cpu_s(self) -> float:
        """Return the CPU seconds of the server and all its child processes."""
        total_s = 0.0
        for process in [self.process, *self.process.children(recursive=True)]:
            try:
                total_s += sum(process.cpu_times()[:4])  # including exited children
            except psutil.NoSuchProcess:
                continue
        return total_s


@contextmanager
def running(command: list[str], port: int, request: bytes) -> Iterator[Server]:
    """Start a server, and wait until it responds to the request."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    log = Path(tempfile.gettempdir(), f"{command[2]}-{port}.log")
    with log.open("w") as file:
        started = subprocess.Popen(command, env=environment, stdout=file, stderr=subprocess.STDOUT)
    process = psutil.Process(started.pid)
    try:
        deadline_s = time.monotonic() + START_S
        while not answers(port, request):
            if started.poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError(f"{command} did not respond. See {log}.")
            time.sleep(0.5)
        send_load(port, request, NUM_CONNECTIONS, 1.0)  # warm-up
        yield Server(process, port, request)
    finally:
        family = [process, *process.children(recursive=True)] if started.poll() is None else []
        started.terminate()
        _, alive = psutil.wait_procs(family, timeout=20)
        for each in alive:
            each.kill()


def answers(port: int, request: bytes) -> bool:
    try:
        return send_load(port, request, 1, 0.2).num_answered > 0
    except OSError:
        return False


def train(kind: str, folder: Path) -> None:
    """Train a model for one step, so that there is a run to serve."""
    samples = {"call": "serving_task:samples", "with": {"kind": kind}}
    job = {
        "name": kind,
        "task": {"model": f"serving_task:{kind}", "train": samples, "test": samples},
        "optimizer": "torch.optim:SGD",
        "batch": 32,
        "until": {"steps": 1},
        "agents": 1,
    }
    path = folder / f"{kind}.yaml"
    path.write_text(yaml.safe_dump(job))
    (folder / "serving_task.py").write_text(Path(serving_task.__file__).read_text())
    command = [sys.executable, "-m", "coterie.cli", "train", str(path), "--runs", str(folder)]
    subprocess.run([*command, "--json"], check=True, capture_output=True)


def our_server(kind: str, folder: Path) -> tuple[list[str], int, bytes]:
    """Return the command, port and binary request for `coterie serve`."""
    port, row = free_port(), np.zeros((1, *serving_task.SHAPES[kind]), np.float32)
    tensor = {"name": "input", "datatype": "FP32", "shape": row.shape}
    head = json.dumps(
        {
            "inputs": [{**tensor, "parameters": {"binary_data_size": row.nbytes}}],
            "parameters": {"binary_data_output": True},
        }
    ).encode()
    headers = {"Inference-Header-Content-Length": str(len(head))}
    request = http_request(port, f"/v2/models/{kind}/infer", head + row.tobytes(), headers)
    command = [sys.executable, "-m", "coterie.cli", "serve", kind, "--runs", str(folder)]
    return [*command, "--port", str(port)], port, request
