"""Runs mixed jobs and chains on added machines for an hour, with faults and one upgrade.

It first times `pool add` up to the first step on that host, whose pip has local wheels. At the end,
it removes all jobs and machines, and lists what is left. It needs root and the OpenSSH server.
"""

from __future__ import annotations

import itertools
import random
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from benchmarks.common.report import Results, make_parser, print_table, progress
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from tests.support.ssh_hosts import Desk, processes, reboot, ssh_network

NOTIFY = ("--notify", 'echo "$COTERIE_JOB_ID $COTERIE_JOB_STATE" >> "$HOME/notified"')
FAULTS = ("tunnel", "job", "pool", "reboot", "outage", "stop", "lender", "desk")
ENDS = {"bad": "failed", "doomed": "failed", "serve": "cancelled"}
SCRIPT = """
import sys, time, torch

weight = torch.ones(1, requires_grad=True)
optimizer = torch.optim.SGD([weight], lr=0.1)
for _ in range(10):
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    time.sleep(1)
with open(sys.argv[1], "a") as file:
    print(round(weight.item(), 3) + 0.0, file=file)
"""
Figures = Iterator[tuple[str, object]]


def submit_round(desk: Desk, n: int) -> None:
    def submit(name: str, *words: str) -> None:
        desk.run("submit", "--name", f"{name}-{n}", "--input", ".", *words)

    submit("script", "run", "plain.py", f"first-{n}.txt")
    copy = f"sleep 20; cat first-{n}.txt >> second-{n}.txt"
    submit("copy", "--after", f"script-{n}", "--on", "cloud", "sh", "-c", copy)
    desk.run("submit", "--on", "laptop", "train", desk.job(f"task-{n}", 40))
    if n % 3 == 0:
        submit("bad", "--after", f"copy-{n}", "--after", f"task-{n}", "false")
        submit("doomed", "--after", f"bad-{n}", "true")
    elif n % 3 == 1:
        desk.run("submit", "--sweep", "batch=32,64", "train", desk.job(f"sweep-{n}", 4))
    else:
        desk.run("submit", "--on", "desk", "--after", f"script-{n}", "serve", f"task-{n - 1}")


def inject(fault: str, desk: Desk, host, rng: random.Random) -> None:
    running = [each for each in desk.queue.active() if each.state == "running" and each.pid]
    if fault == "tunnel":
        desk.kill_tunnels()
    elif fault == "reboot":
        reboot(host)
    elif fault == "outage":
        host.shell("tc qdisc add dev eth0 root pfifo limit 0; sleep 35; tc qdisc del dev eth0 root")
    elif fault == "lender":
        for each in processes(host):
            with suppress(psutil.Error):
                if each.cmdline()[-1:] == ["lend"]:
                    each.kill()
    elif fault in ("pool", "desk"):
        (desk.pool.process.kill if fault == "pool" else desk.host.power_off)()
        desk.pool.wait()
        desk.start_pool(*NOTIFY)
    elif fault == "job" and running:
        with suppress(psutil.Error):
            psutil.Process(rng.choice(running).pid).kill()
    elif fault == "stop" and (others := [e for e in running if not e.name.startswith("bad")]):
        desk.run("stop", job := rng.choice(others).id)
        desk.run("resume", job)


def soak(desk: Desk, hosts, duration_s: float) -> Figures:
    """The pool's own process is left alone after the upgrade, so that a leak would show."""
    rng = random.Random(0)
    faults = itertools.cycle(FAULTS)
    injected = Counter[str]()
    began_s = time.monotonic()
    (desk.folder / "plain.py").write_text(SCRIPT)
    for n in itertools.count():
        submit_round(desk, n)
        if not injected["upgrade"] and time.monotonic() > began_s + duration_s / 3:
            desk.wait_until(lambda name=f"task-{n}": desk.queue.find(name)[0].fraction)
            desk.install("99.0.0")
            desk.run("pool", "upgrade")
            injected["upgrade"] += 1
        for fault in itertools.islice(faults, 3):
            time.sleep(rng.uniform(5, 40))
            if not (injected["upgrade"] and fault in ("pool", "desk")):
                progress(f"Round {n}: {fault}")
                inject(fault, desk, rng.choice(hosts), rng)
                injected[fault] += 1
        desk.wait_until(lambda: all(e.submission.is_server for e in desk.queue.active()), 900)
        for server in desk.queue.active():
            desk.run("cancel", server.id)
        elapsed_s = time.monotonic() - began_s
        yield f"MB of the pool after {elapsed_s / 60:.0f} minutes", memory_mb(desk)
        if elapsed_s > duration_s:
            break
    yield "faults", str(dict(injected))
    outputs = [desk.folder / f"second-{each}.txt" for each in range(n + 1)]
    yield "wrong outputs", sum(not p.exists() or p.read_text() != "0.0\n" for p in outputs)


def memory_mb(desk: Desk) -> float:
    return psutil.Process(desk.pool.process.pid).memory_info().rss / 1e6


def check_and_remove(desk: Desk, hosts) -> Figures:
    desk.run("wait", exit_code=1)
    entries = desk.queue.entries()
    yield "jobs", len(entries)
    wrong = [e for e in entries if e.state != ENDS.get(e.name.partition("-")[0], "done")]
    yield "unexpected ends", str([(each.name, each.reason) for each in wrong])
    tasks = [e for e in entries if e.submission.words[0] == "train" and e.state == "done"]
    audits = [audit(read(each.submission.run_path / "events.jsonl")) for each in tasks]
    yield "samples lost or repeated", sum(each.num_lost + each.num_repeated for each in audits)
    desk.run("runs", "rm", "--files", *(each.id for each in reversed(entries)))
    desk.run("queue", "clean")
    for host in hosts:
        desk.run("pool", "remove", host.name)
    desk.pool.process.terminate()
    time.sleep(20)
    notified = (desk.host.home / "notified").read_text().splitlines()
    yield "notifications", len(notified)
    yield "jobs without exactly one", sum(notified.count(f"{e.id} {e.state}") != 1 for e in entries)
    left = [*desk.folder.glob("runs/*"), *desk.queue.folder.glob("jobs/*")]
    left += [*desk.host.home.rglob("job-*"), *desk.queue.folder.glob("hosts/*")]
    left += [each for host in hosts for each in host.home.glob(".local/share/*")]
    yield "folders left", str([each.name for each in left])
    yield "processes left", sum(len(processes(each)) for each in (desk.host, *hosts))


def measure(folder: Path, duration_s: float) -> Figures:
    with ssh_network(folder, "laptop", "cloud") as (desk, *hosts):
        desk.start_pool(*NOTIFY)
        for name, *options in (["laptop"], ["cloud", "--rented"]):
            began_s = time.monotonic()
            desk.run("pool", "add", name, *options)
            desk.run("submit", "--on", name, "train", desk.job(name, 2))
            desk.wait_until(lambda name=name: desk.queue.find(name)[0].fraction)
            yield "seconds to the first step", time.monotonic() - began_s
            desk.run("wait")
        yield "MB of the pool at the start", memory_mb(desk)
        if duration_s:
            yield from soak(desk, hosts, duration_s)
            yield from check_and_remove(desk, hosts)


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--minutes", type=float, default=60, help="with 0, only add the machines")
    parser.add_argument("--logs", type=Path, default=Path("build/pool/soak"))
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        figures = measure(args.logs.resolve() / time.strftime("%H%M%S"), 60 * args.minutes)
        results.add({"figure": figure, "value": value} for figure, value in figures)
    print_table("A pool of added machines", results.measured, "figure", ["value"])


if __name__ == "__main__":
    main()
