"""Compare the CPU time per request of `coterie serve` with other servers and the model alone.

All servers run at once and get load in turns, on 32 connections. CPU time includes all processes of
a
server. The other servers need `--peers-python`. The benchmark also measures Coterie's peak memory
with
oversized requests and with thousands of clients.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import psutil
import torch
import yaml

from benchmarks.common.ranks import free_port
from benchmarks.common.report import Row, make_parser, print_table, ratio
from benchmarks.serving import serving_task
from benchmarks.serving.load import http_request, send_load

NUM_CONNECTIONS = 32
RAW = "the model alone, in batches of 32"
START_S = 120.0
BODY_BYTES, NUM_CLIENTS = 500_000_000, 10_000
PEERS = {
    "uvicorn alone": ("serving_floor", {}),
    "LitServe": ("serving_lit", {}),
    "Ray Serve": ("serving_ray", {}),
    "Ray Serve, HAProxy": (
        "serving_ray",
        {"RAY_SERVE_ENABLE_HA_PROXY": "1", "RAY_SERVE_THROUGHPUT_OPTIMIZED": "1"},
    ),
}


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
def running(
    command: list[str], port: int, request: bytes, more: Mapping[str, str] = {}
) -> Iterator[Server]:
    """Start a server, and wait until it responds to the request."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "RAY_DEDUP_LOGS": "0", **more}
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


def our_server(
    kind: str, folder: Path, more: Mapping[str, str] = {}
) -> tuple[list[str], int, bytes]:
    """Return the command, port and binary request for `coterie serve`."""
    port, row = free_port(), np.zeros((1, *serving_task.SHAPES[kind]), np.float32)
    tensor = {"name": "input", "datatype": "FP32", "shape": row.shape}
    head = json.dumps(
        {
            "inputs": [{**tensor, "parameters": {"binary_data_size": row.nbytes}}],
            "parameters": {"binary_data_output": True},
        }
    ).encode()
    headers = {"Inference-Header-Content-Length": str(len(head)), **more}
    request = http_request(port, f"/v2/models/{kind}/infer", head + row.tobytes(), headers)
    command = [sys.executable, "-m", "coterie.cli", "serve", kind, "--runs", str(folder)]
    return [*command, "--port", str(port)], port, request


def peer_server(name: str, kind: str, python: str) -> tuple[list[str], int, bytes]:
    port, row = free_port(), np.zeros(serving_task.SHAPES[kind], np.float32).tobytes()
    command = [python, "-m", f"benchmarks.serving.peers.{PEERS[name][0]}", kind, str(port)]
    if name == "LitServe":
        body = json.dumps({"row": base64.b64encode(row).decode()}).encode()
        return (
            command,
            port,
            http_request(port, "/predict", body, {"Content-Type": "application/json"}),
        )
    return command, port, http_request(port, "/", row, {})


def raw_cpu_ms(kind: str, seconds: float) -> float:
    """Measure the model's CPU time per sample in batches, without a server."""
    model = getattr(serving_task, kind)().eval()
    rows, num = torch.zeros(NUM_CONNECTIONS, *serving_task.SHAPES[kind]), 0
    with torch.inference_mode():
        model(rows)
        start_s, start_cpu_s = time.monotonic(), time.process_time()
        while time.monotonic() < start_s + seconds:
            model(rows)
            num += len(rows)
    return 1e3 * (time.process_time() - start_cpu_s) / num


def compare(kind: str, arms: Mapping[str, Server], rounds: int, seconds: float) -> Iterator[Row]:
    """Send load to the servers in turn, and yield the cost of a request in each round."""
    for _ in range(rounds):
        rows: list[dict[str, Any]] = []
        for name, server in arms.items():
            before_s = server.cpu_s()
            load = send_load(server.port, server.request, NUM_CONNECTIONS, seconds)
            rows.append(
                {
                    "arm": name,
                    "CPU ms": 1e3 * (server.cpu_s() - before_s) / max(load.num_answered, 1),
                    "requests/s": load.num_answered / load.seconds,
                    "latency, ms": 1e3 * median(load.latencies_s) if load.latencies_s else None,
                    "failed": load.num_failed + load.num_refused,
                }
            )
        rows.append({"arm": RAW, "CPU ms": raw_cpu_ms(kind, seconds / 2)})
        yield from ({**row, "÷ Coterie": ratio(row["CPU ms"], rows[0]["CPU ms"])} for row in rows)


def peak_mb(process: psutil.Process, begin: bool = False) -> float:
    """Return the peak memory of a process, after resetting it if `begin` is set."""
    if begin:
        Path(f"/proc/{process.pid}/clear_refs").write_text("5")
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1e3


def send_huge_body(server: Server, is_announced: bool) -> str:
    """Send a body far above the limit, and return the response's status code."""
    with socket.create_connection(("127.0.0.1", server.port)) as sock:
        path = server.request.split(b" ", 2)[1]
        length = (
            b"Content-Length: %d" % BODY_BYTES if is_announced else b"Transfer-Encoding: chunked"
        )
        sock.sendall(b"POST " + path + b" HTTP/1.1\r\nHost: localhost\r\n" + length + b"\r\n\r\n")
        chunk = bytes(1_000_000)
        try:
            for _ in range(BODY_BYTES // len(chunk)):
                sock.sendall(chunk if is_announced else b"%x\r\n%b\r\n" % (len(chunk), chunk))
        except OSError:  # the server has stopped reading
            pass
        return sock.recv(1 << 16).split(b" ", 2)[1].decode()


def measure_memory(server: Server) -> Iterator[Row]:
    """Yield the server's peak memory under normal load, huge requests and many clients."""
    send_load(server.port, server.request, NUM_CONNECTIONS, 1.0)
    yield {"load": "32 clients", "MB": peak_mb(server.process, begin=True)}
    for is_announced, name in ((True, "with Content-Length"), (False, "chunked")):
        status = send_huge_body(server, is_announced)
        yield {"load": f"500 MB body, {name}", "MB": peak_mb(server.process), "outcome": status}
    load = send_load(server.port, server.request, NUM_CLIENTS, 10.0)
    outcome = f"{load.num_answered} served, {load.num_refused} refused, {load.num_failed} failed"
    yield {"load": f"{NUM_CLIENTS:,} clients", "MB": peak_mb(server.process), "outcome": outcome}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0, help="seconds per arm and round")
    parser.add_argument("--models", nargs="+", default=["mlp", "cnn"], choices=["mlp", "cnn"])
    parser.add_argument("--peers-python", help="a Python with ray[serve] and litserve")
    parser.add_argument("--peers", nargs="+", default=[*PEERS], choices=[*PEERS])
    parser.add_argument("--memory", action=argparse.BooleanOptionalAction, default=True)
    options = parser.parse_args()
    torch.set_num_threads(1)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    for kind in options.models:
        with tempfile.TemporaryDirectory() as name, ExitStack() as servers:
            train(kind, Path(name))
            # Without this file Ray asks which cloud it runs in, also with its statistics off.
            Path(name, "ray_bootstrap_config.yaml").write_text("{}")
            private = {"HOME": name, "RAY_USAGE_STATS_ENABLED": "0"}
            arms = {"Coterie": servers.enter_context(running(*our_server(kind, Path(name))))}
            for peer in options.peers if options.peers_python else ():
                command = peer_server(peer, kind, options.peers_python)
                try:
                    arms[peer] = servers.enter_context(running(*command, private | PEERS[peer][1]))
                except RuntimeError as error:
                    print(f"{peer} is left out: {error}", flush=True)
            print_table(kind, compare(kind, arms, options.rounds, options.seconds), "arm")
            if kind == "mlp" and options.memory:
                print_table("Peak memory", measure_memory(arms["Coterie"]), "load")


if __name__ == "__main__":
    main()
