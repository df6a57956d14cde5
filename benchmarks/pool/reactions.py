"""Measures how a full pool reacts to an urgent job, a burst of requests and an owner's pause.

Three long jobs train on three hosts of 0.8, 0.4 and 0.2 cores. Each time begins when its command is
started. The clients of the burst run outside the hosts. The script also times decisions for 1,000
jobs on 200 devices. It needs root, and takes at most six minutes.
"""

from __future__ import annotations

import http.client
import json
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import psutil

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.pool.jobs import FIRST, Cluster, Failure, cluster, wait_for
from benchmarks.pool.pool_task import NUM_FEATURES
from benchmarks.pool.sides import PoolSide
from benchmarks.pool.simulation import CORES, Arrival
from coterie.pool.decision.decide import decide
from coterie.pool.decision.inputs import Demand, Device, Measurements

LIMIT_S = 355.0
PORT = 8080
NUM_CLIENTS = 16
BURST_S = 25.0
PAUSED = "medium"
LONG_JOBS = [f"long-{n}" for n in range(len(CORES))]


def time_decisions(num_jobs: int = 1000, num_devices: int = 200) -> Iterator[Row]:
    """Time decisions on an empty pool, and on full ones after new jobs have arrived."""
    rng = random.Random(0)
    devices = [Device(f"gpu-{n}", 1 << 34, rng.uniform(1, 30)) for n in range(num_devices)]

    def demand(number: int) -> Demand:
        names = tuple(device.name for device in rng.sample(devices, 3))
        solo_per_s = {name: rng.uniform(1, 30) for name in names}
        measured = Measurements(1, 0.5, rng.uniform(60, 1e5), names, solo_per_s=solo_per_s)
        fields = {"priority": rng.choice([-1, 0, 0, 0, 1]), "min_devices": rng.choice([1, 1, 2])}
        return Demand(number, f"job-{number}", measured=measured, **fields)

    for first in range(0, 300, 100):
        jobs = [demand(number) for number in range(first, first + num_jobs)]
        began_s = time.process_time()
        given = decide(jobs, devices).devices
        yield {
            "figure": "CPU time of one decision (goal 1 s)",
            "value": time.process_time() - began_s,
        }
        holders = {name: job for job, names in given.items() for name in names}
        devices = [replace(each, job=holders.get(each.name), assigned_s=1e3) for each in devices]


class Scenario:
    """A pool that training fills. Each method measures one reaction."""

    def __init__(self, hosts: Cluster, end_s: float) -> None:
        self.hosts = hosts
        self._end_s = end_s
        for name in ("served", "urgent"):
            hosts.write_job(name, work_s=0.2)
        hosts.run(FIRST, "coterie train served.yaml --agents 1")
        self.side = PoolSide(hosts)
        for name in LONG_JOBS:
            hosts.write_job(name, work_s=3600)
            self.side.submit(name, Arrival(0, 0, 0))
        self._await_training(len(CORES))

    def _wait[Found](self, find: Callable[[], Found | None], what: str) -> Found:
        return wait_for(find, self._end_s - time.time(), what)

    def _first_step_s(self, name: str, after_s: float) -> float | None:
        """Return when a job has first reported more steps than before, after a time."""
        steps = 0
        for event in self.hosts.events(name):
            if event["kind"] in ("progress", "epoch") and (event["steps"] or 0) > steps:
                steps = event["steps"]
                if event["time_s"] > after_s:
                    return float(event["time_s"])
        return None

    def _await_training(self, num_jobs: int) -> None:
        since_s = time.time()

        def is_training() -> bool:
            return sum(bool(self._first_step_s(name, since_s)) for name in LONG_JOBS) >= num_jobs

        self._wait(is_training, f"{num_jobs} jobs to train")

    def _devices_of(self, job_name: str) -> list[str]:
        ids = [entry.id for entry in self.side.queue.active() if entry.name.startswith(job_name)]
        return [each["name"] for each in self.side.queue.fact("devices") if each["job"] in ids]

    def urgent_job(self) -> Iterator[tuple[str, object]]:
        began_s = time.time()
        self.side.submit("urgent", Arrival(0, 0, 0, priority=1))
        stepped_s = self._wait(lambda: self._first_step_s("urgent", began_s), "the urgent job")
        yield "an urgent job's first step (goal 15 s)", stepped_s - began_s

    def _request(self) -> bool:
        body = json.dumps({"instances": [[0.5] * NUM_FEATURES]})
        connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=30)
        headers = {"Content-Type": "application/json"}
        with suppress(OSError, http.client.HTTPException), closing(connection):
            with self.hosts.bed.inside(FIRST):
                connection.connect()
            connection.request("POST", "/v1/models/served:predict", body, headers)
            response = connection.getresponse()
            return response.status == 200 and len(json.load(response)["predictions"]) == 1
        return False

    def burst(self) -> Iterator[tuple[str, object]]:
        line = f"coterie submit --priority high --max-replicas 3 serve served --port {PORT}"
        self.hosts.run(FIRST, line, self.side.environment)
        self._wait(self._request, "the server")
        self._wait(lambda: len(self._devices_of("long")) == len(CORES) - 1, "a full pool")
        until_s = time.time() + BURST_S

        def send() -> list[bool]:
            return [self._request() for _ in iter(lambda: time.time() < until_s, False)]

        num_replicas = 0
        with ThreadPoolExecutor(NUM_CLIENTS) as clients:
            sending = [clients.submit(send) for _ in range(NUM_CLIENTS)]
            while not all(each.done() for each in sending):
                num_replicas = max(num_replicas, len(self._devices_of("serv")))
                time.sleep(0.5)
        ended_s = time.time()
        successes = [success for each in sending for success in each.result()]
        yield "requests in the burst", len(successes)
        yield "failed requests (goal 0)", successes.count(False)
        yield "most devices of the server", num_replicas
        self._wait(lambda: len(self._devices_of("long")) == len(CORES) - 1, "the devices' return")
        yield "from the burst's end until training has its devices (s)", time.time() - ended_s

    def pause(self) -> Iterator[tuple[str, object]]:
        """Pause a host on which a job trains, and watch its agent's process end."""
        self._await_training(len(CORES))
        lender = psutil.Process(self.side.programs[f"join-{PAUSED}"].process.pid)
        agents = [p for p in lender.children(recursive=True) if f"--name={PAUSED}" in p.cmdline()]
        if not agents:
            raise Failure(f"No agent runs on {PAUSED}.")
        began_s = time.time()
        pausing = self.hosts.start(PAUSED, "coterie pause")
        self._wait(lambda: not any(agent.is_running() for agent in agents), "the agent's end")
        yield "`pause` until the memory is free (goal 10 s)", time.time() - began_s
        self._wait(lambda: pausing.process.poll() is not None, "the end of `pause`")
        self.hosts.run(PAUSED, "coterie pause --end")


def measure(logs: Path) -> Iterator[Row]:
    end_s = time.time() + LIMIT_S
    yield from time_decisions()
    with cluster(keep=logs) as hosts:
        scenario = Scenario(hosts, end_s)
        for reaction in (scenario.urgent_job, scenario.pause, scenario.burst):
            progress(f"Measuring {reaction.__name__}.")
            try:
                yield from ({"figure": figure, "value": value} for figure, value in reaction())
            except Failure as failure:
                yield {"figure": reaction.__name__, "value": str(failure)}
        scenario.side.save_output()


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--logs", type=Path, default=Path("build/pool/reactions"))
    args = parser.parse_args()
    results = Results(args, [])
    results.add(() if args.show else measure(args.logs))
    print_table("Reactions of a full pool", results.measured, "figure", ["value"])


if __name__ == "__main__":
    main()
