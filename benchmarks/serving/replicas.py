"""Compare Coterie's routing between unequal replicas with random routing and each replica alone.

Two processes with 0.2 and 0.05 cores serve the same CNN. In the front process, 32 clients each send
a new request as soon as they have a response. The arms take turns. Needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import time
from functools import partial
from typing import Any

import numpy as np
import psutil

from benchmarks.common.report import make_parser, print_table, ratio
from coterie.machine.limits.throttle import CgroupThrottle
from coterie.serving.figures import quantile
from coterie.serving.replicas.keeper import open_replicas
from coterie.serving.replicas.pool import ReplicaPool, Routing
from coterie.serving.replicas.wire import Request, response_from_frames
from coterie.stages.open_pool import PoolSettings

CORES = {"replica-0": 0.2, "replica-1": 0.05}
NUM_CLIENTS = 32
WARM_UP_S = 1.5  # lets the queues fill in each turn
HEAD = {"inputs": [{"name": "input", "datatype": "FP32", "shape": [1, 1, 28, 28]}]}


def replica(name: str) -> None:
    import torch
    from torch import nn

    from coterie.launch.processes.stage_agent import run_local_agent
    from coterie.runs.signature import InputTensor, Signature
    from coterie.serving.http.app import ServingApp
    from coterie.serving.inputs.made_up_inputs import find_outputs
    from coterie.serving.inputs.preprocessing import read_tensors
    from coterie.serving.models.torch_model import TorchModel
    from coterie.serving.replicas.replica import Replica

    torch.set_num_threads(1)
    torch.manual_seed(0)
    module = nn.Sequential(
        *(nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.Conv2d(32, 64, 3, padding=1), nn.ReLU()),
        *(nn.MaxPool2d(2), nn.Conv2d(64, 64, 3, padding=1), nn.ReLU(), nn.Flatten()),
        nn.Linear(64 * 14 * 14, 10),
    ).eval()
    signature = Signature(inputs=[InputTensor(name="input", datatype="FP32", shape=(1, 28, 28))])
    outputs = find_outputs(module, signature)
    model = TorchModel("cnn", "0", module, signature, read_tensors(signature), outputs)
    run_local_agent(name, {"replica": partial(Replica, app=ServingApp(model))})


class ArmRouting(Routing):
    """Routing that is random, fixed to one replica, or Coterie's own, depending on `arm`."""

    arm = "routed"

    def choose(self, avoid: Any = ()) -> str | None:
        if self.arm == "random":
            return random.choice(list(self.loads))
        return self.arm if self.arm in self.loads else super().choose(avoid)


async def ask_for(pool: ReplicaPool, seconds: float) -> tuple[float, float]:
    """Send load, and return the requests per second and the 99th percentile of latency."""
    request = _request().frames()
    latencies_s: list[float] = []
    start_s = time.monotonic()

    async def client() -> None:
        while (asked_s := time.monotonic()) < start_s + seconds:
            answer = response_from_frames(await pool.forward(request))
            assert answer.status == 200, answer
            if asked_s > start_s + WARM_UP_S and time.monotonic() < start_s + seconds:
                latencies_s.append(time.monotonic() - asked_s)

    await asyncio.gather(*(client() for _ in range(NUM_CLIENTS)))
    return len(latencies_s) / (seconds - WARM_UP_S), quantile(latencies_s, 0.99) or 0.0


def _request() -> Request:
    data = np.random.default_rng(0).random(784, np.float32).tobytes()
    head = json.loads(json.dumps(HEAD))
    head["inputs"][0]["parameters"] = {"binary_data_size": len(data)}
    text = json.dumps(head).encode()
    headers = [(b"inference-header-content-length", b"%d" % len(text))]
    return Request("POST", "/v2/models/cnn/infer", headers, text + data)


async def measure(num_turns: int, seconds: float) -> dict[str, list[tuple[float, float]]]:
    command = [sys.executable, "-m", "benchmarks.serving.replicas", "--replica"]
    throttles = {name: CgroupThrottle(name, cores) for name, cores in CORES.items()}
    arms: dict[str, list[tuple[float, float]]] = {a: [] for a in (*CORES, "random", "routed")}
    async with open_replicas(PoolSettings(list(CORES), command=command)) as pool:
        while len(pool.routing.loads) < len(CORES):
            await asyncio.sleep(0.1)
        for process in psutil.Process().children():
            throttles[process.cmdline()[-1]].apply(process.pid)
        pool.routing = routing = ArmRouting(pool.routing.loads)
        for _ in range(num_turns):
            for arm, results in arms.items():
                routing.arm = arm
                results.append(await ask_for(pool, seconds))
    for throttle in throttles.values():
        throttle.close()
    return arms


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--turns", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--replica", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.replica:
        replica(options.replica)
        return
    arms = asyncio.run(measure(options.turns, options.seconds))
    rows = []
    for turn in zip(*arms.values(), strict=True):
        fast, slow, at_random, _ = (rate for rate, _ in turn)
        for arm, (rate, p99_s) in zip(arms, turn, strict=True):
            ratios = {"÷ random": ratio(rate, at_random), "÷ sum alone": ratio(rate, fast + slow)}
            rows.append({"arm": arm, "requests/s": rate, "p99, s": p99_s, **ratios})
    print_table("Routing between unequal replicas", rows, "arm")


if __name__ == "__main__":
    main()
