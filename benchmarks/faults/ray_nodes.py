"""Compare how soon Coterie and Ray notice that a node has failed. Needs root.

A head and three nodes run in network namespaces, with Ray's default health checks and with
shortened
ones. One node is killed, and another is cut off until Ray marks it dead. The benchmark also
compares
the memory of an agent with that of a plain loop and of a Ray node.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import psutil

from benchmarks.common.report import Results, make_parser, print_table, progress
from benchmarks.faults.analysis import recount
from benchmarks.faults.fault_runs import Running, job
from benchmarks.faults.ray_bed import SHORT, RayBed, ray_bed
from benchmarks.testbed import Bed, Host, testbed
from coterie.runs.log.audit import audit
from coterie.transport.control.channel import ControlServer
from coterie.transport.control.keys import CoordinatorKeys
from coterie.transport.control.messages import Hello

HEAD, NODES = "head", ("ann", "bob", "cid")
KILLED, CUT = "ann", "bob"
START_S, BACK_S, CALM_S = 240.0, 120.0, 8.0
PATIENCES = {"short": SHORT, "default": {}}
NUM_TRIALS = 3
BEYOND_S = 3.0  # how long a link stays cut after Ray marks its node dead
NEVER_S = 20.0  # how long to wait for Ray to take the node back by itself
# Baselines for memory: a process that only imports torch, or also trains in a plain loop.
LOOP = """
import sys, time
import torch
torch.set_num_threads(1)
loaded_s = time.time()
if sys.argv[1] == "loop":
    from benchmarks.common import shakespeare
    from benchmarks.faults import fault_task
    model, samples = fault_task.network(), fault_task.train_set()
    optimizer = torch.optim.Adam(model.parameters())
    for step in range(10):
        inputs, targets = samples.batch(list(range(16 * step, 16 * step + 16)))
        optimizer.zero_grad()
        shakespeare.loss(model(inputs), targets).backward()
        optimizer.step()
print(loaded_s, flush=True)
sys.stdin.read()
"""
DIAL = """
import os, sys
from coterie.transport.control.channel import ControlClient
from coterie.transport.control.messages import Hello
from coterie.transport.control.keys import JoinKey
client = ControlClient(sys.argv[1], JoinKey.parse(sys.stdin.readline()), "control")
machine = dict(cores=1, memory_bytes=1, device="cpu", endpoint="127.0.0.1:1")
hello = Hello(name="control", pid=os.getpid(), **machine)
client.send(hello)
sys.stdin.read()
"""

Record = dict[str, Any]


@contextmanager
def running_on(cluster: RayBed, folder: Path) -> Iterator[Running]:
    folder.mkdir(parents=True)
    engine = {"kind": "ray", "address": cluster.address}
    words = {"until": {"steps": 1_000_000}, "strategy": "local-sgd(4)", "deterministic": True}
    wanted = job("ray", 0, engine=engine, agents={"join_timeout_s": START_S}, **words)
    path = folder / "job.yaml"
    path.write_text(json.dumps(wanted))
    argv = [sys.executable, "-m", "coterie.cli", "train", str(path), "--runs", str(folder)]
    with (folder / "command.log").open("w") as log:
        command = cluster.bed.run(HEAD, [*argv, "--plain"], cluster.env, stdout=log, stderr=log)
    run = Running(command, folder / "ray")
    run.followed = threading.Thread(target=run.follow, daemon=True)
    run.followed.start()
    try:
        yield run
    finally:
        if command.poll() is None:
            command.kill()


def regrouped_s(run: Running, without: str, since_s: float) -> float | None:
    """Return the seconds until the other agents committed a round without one agent."""
    term = run.find(lambda e: e["kind"] == "term" and without not in e["members"], BACK_S, since_s)
    first = term and run.find(lambda e: e["kind"] == "committed", BACK_S, term["time_s"])
    return first["time_s"] - since_s if first else None


def killed(run: Running, cluster: RayBed) -> Record:
    """Kill every process on a node, and then restart Ray there."""
    name = cluster.bed.address_of(KILLED)
    time.sleep(CALM_S)
    fault_s = cluster.kill(KILLED)
    ours_s = regrouped_s(run, name, fault_s)
    ray_s = cluster.await_alive(KILLED, False)
    started_s = time.time()
    cluster.start(KILLED)
    node_s = cluster.await_alive(KILLED, True)
    back = run.state(name, "rejoined", started_s, BACK_S)
    work = back and run.commit_of(name, back["time_s"], BACK_S)
    here = [e for e in run.of("agent") if e["member"] == name and "pid" in e]
    born_s = psutil.Process(here[-1]["pid"]).create_time()
    return {
        "regrouped_s": ours_s,
        "ray_dead_s": ray_s - fault_s if ray_s else None,
        "agent_join_s": here[-1]["time_s"] - born_s,
        "node_again_s": node_s - started_s if node_s else None,
        "back_s": work["time_s"] - started_s if work else None,
    }


def cut_off(run: Running, cluster: RayBed) -> Record:
    """Cut a link until Ray marks the node dead, restore it, and then restart Ray there."""
    name, pid = cluster.bed.address_of(CUT), run.pid(cluster.bed.address_of(CUT))
    time.sleep(CALM_S)
    fault_s = time.time()
    cluster.bed.cut(CUT)
    ours_s = regrouped_s(run, name, fault_s)
    ray_s = cluster.await_alive(CUT, False)
    time.sleep(BEYOND_S)
    mended_s = time.time()
    cluster.bed.mend(CUT)
    back = run.state(name, "rejoined", mended_s, BACK_S)
    work = back and run.commit_of(name, back["time_s"], BACK_S)
    by_itself = cluster.await_alive(CUT, True, NEVER_S)
    started_s = time.time()
    cluster.start(CUT)
    taken = run.find(
        lambda e: e["kind"] == "placed" and f"{name} on node" in e["text"], BACK_S, started_s
    )
    return {
        "regrouped_s": ours_s,
        "ray_dead_s": ray_s - fault_s if ray_s else None,
        "cut_s": mended_s - fault_s,
        "back_s": work["time_s"] - mended_s if work else None,
        "ray_back_by_itself": by_itself is not None,
        "taken_over": taken is not None and run.pid(name) == pid,
    }


def pss_mb(processes: Sequence[psutil.Process]) -> float:
    """Sum the proportional set size of processes, which counts shared pages once."""
    return sum(process.memory_full_info().pss for process in processes) / 1e6


def control_alone(bed: Bed, env: Mapping[str, str]) -> Record:
    """Measure the memory and connection time of a process with only a control channel."""
    keys = CoordinatorKeys.make()
    server = ControlServer(f"{bed.address}:0", keys)
    argv = [sys.executable, "-c", DIAL, server.endpoint]
    began_s = time.time()
    dialling = bed.run(NODES[-1], argv, env, stdin=subprocess.PIPE)
    assert dialling.stdin is not None
    dialling.stdin.write(keys.join_key.text() + "\n")
    dialling.stdin.flush()
    until_s = time.monotonic() + BACK_S
    while time.monotonic() < until_s:
        received = server.receive()
        if received is not None and isinstance(received[1], Hello):
            break
        time.sleep(0.005)
    found = {"join_s": time.time() - began_s, "pss_mb": pss_mb([psutil.Process(dialling.pid)])}
    dialling.kill()
    server.close()
    return found


def torch_alone(bed: Bed, env: Mapping[str, str], what: str) -> Record:
    """Measure the memory and import time of torch, optionally after a short training loop."""
    began_s, pipe = time.time(), subprocess.PIPE
    argv = [sys.executable, "-c", LOOP, what]
    loaded = bed.run(NODES[-1], argv, env, stdin=pipe, stdout=pipe)
    assert loaded.stdout is not None
    load_s = float(loaded.stdout.readline()) - began_s
    found = {"load_s": load_s, "pss_mb": pss_mb([psutil.Process(loaded.pid)])}
    loaded.kill()
    return found


def footprints(run: Running, cluster: RayBed, nodes_mb: float) -> Record:
    agents = [psutil.Process(run.pid(cluster.bed.address_of(host))) for host in NODES]
    took: dict[str, list[Record]] = {"loop": [], "load": [], "control": []}
    for _ in range(NUM_TRIALS):
        for what in ("loop", "load"):
            took[what].append(torch_alone(cluster.bed, cluster.env, what))
        took["control"].append(control_alone(cluster.bed, cluster.env))

    def middle(what: str, key: str) -> float:
        return median(each[key] for each in took[what])

    return {
        "agent_mb": median(pss_mb([agent]) for agent in agents),
        "loop_mb": middle("loop", "pss_mb"),
        "load_mb": middle("load", "pss_mb"),
        "control_mb": middle("control", "pss_mb"),
        "node_mb": nodes_mb,
        "load_s": middle("load", "load_s"),
        "control_join_s": middle("control", "join_s"),
    }


def helpers(cluster: RayBed, host: str) -> list[psutil.Process]:
    """Return a node's raylet and its helper processes, without workers."""
    mine = ("/raylet/raylet ", "ray::DashboardAgent", "ray::RuntimeEnvAgent", "log_monitor.py")
    processes = [(process, " ".join(process.cmdline())) for process in cluster.processes(host)]
    return [process for process, words in processes if any(word in words for word in mine)]


def measured(patience: str, folder: Path) -> Record:
    hosts = [Host(name) for name in (HEAD, *NODES)]
    with testbed(hosts) as bed, ray_bed(bed, HEAD, PATIENCES[patience]) as cluster:
        took_s = cluster.build(NODES)
        started_s = {host: cluster.started_s(host) for host in NODES}
        progress(f"nodes joined after {took_s}, ray start was done after {started_s}")
        time.sleep(CALM_S)
        nodes_mb = median(pss_mb(helpers(cluster, host)) for host in NODES)
        with running_on(cluster, folder) as run:
            began = run.find(lambda e: e["kind"] == "decision", START_S)
            if began is None:
                raise RuntimeError(f"The run did not start: {run.words()} {cluster.words()}")
            time.sleep(CALM_S)
            size = footprints(run, cluster, nodes_mb)
            progress(f"footprints {size}")
            kill = killed(run, cluster)
            progress(f"kill {kill}")
            cut = cut_off(run, cluster)
            progress(f"cut {cut}")
            time.sleep(CALM_S)
            run.command.send_signal(signal.SIGTERM)
            code = run.finish(60.0)
            books, again = audit(run.events), recount(run.events)
    return {
        "patience": patience,
        "node_join_s": [took_s[host] for host in NODES],
        "node_start_s": [started_s[host] for host in NODES],
        "kill": kill,
        "cut": cut,
        **size,
        "code": code,
        "lost": books.num_lost,
        "repeated": books.num_repeated,
        "recount": again,
    }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--patiences", nargs="+", choices=PATIENCES, default=list(PATIENCES))
    parser.add_argument("--keep", type=Path, help="keep the runs in this folder")
    args = parser.parse_args()
    results = Results(args, [])
    with tempfile.TemporaryDirectory(prefix="coterie-ray-") as folder:
        for number in () if args.show else range(args.rounds):
            for patience in args.patiences:
                progress(f"round {number + 1} of {args.rounds}: {patience} health checks")
                results.add([measured(patience, Path(args.keep or folder, f"{patience}-{number}"))])
    runs = results.measured
    rows = [{**run, "fault": fault, **run[fault]} for run in runs for fault in ("kill", "cut")]
    columns = ("regrouped_s", "ray_dead_s", "back_s", "lost", "repeated")
    print_table("Node failures", rows, "patience fault", columns)
    print_table("Memory", runs, columns=("agent_mb", "loop_mb", "control_mb", "node_mb"))


if __name__ == "__main__":
    main()
