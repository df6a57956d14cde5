"""Measure how long `coterie dashboard` takes to show a run with 50 agents and a million events.

The log is synthetic, with the kinds and fields of a real one. The baseline is the same run with
5,000
events. Chromium must be on PATH, and its start-up is not timed.
"""

from __future__ import annotations

import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import combinations, count, islice
from pathlib import Path
from typing import Any

import psutil
from playwright.sync_api import Browser, sync_playwright

from benchmarks.common.report import make_parser, print_table
from coterie.monitor.dashboard.index import INDEX_FILE

AGENTS = [f"agent-{number}" for number in range(50)]
SHARE, ROUND_S = 32, 0.5
BATCH = SHARE * len(AGENTS)
PLAN = {"strategy": "chain(Reduce())", "shares": dict.fromkeys(AGENTS, SHARE)}
PAINTED = "new Promise(done => requestAnimationFrame(() => setTimeout(done)))"

Events = Iterator[tuple[str, dict[str, Any]]]


def event(kind: str, **fields: Any) -> tuple[str, dict[str, Any]]:
    return kind, fields


def replanning(number: int, lost: str) -> Events:
    """Yield the events of an agent that is lost and returns, followed by a new plan."""
    per_s = BATCH / ROUND_S
    option = {**PLAN, "throughput_per_s": per_s, "goodput_per_s": per_s}
    links = [
        {"a": a, "b": b, "latency_s": 1e-3, "bytes_per_s": 1e8} for a, b in combinations(AGENTS, 2)
    ]
    options = {"chosen": option, "rejected": [option] * 8, "reasons": ["A reason. " * 15] * 5}
    yield event("agent", member=lost, state="lost", reason="killed")
    yield event("agent", member=lost, state="rejoined")
    yield event("outcome", decision=number - 1, achieved_per_s=per_s)
    yield event(
        "decision", number=number, cause=f"{lost} joined", world={"links": links}, **options
    )


def round_events(step: int, rng: random.Random) -> Events:
    """Yield the events of one round in which one agent is slow."""
    if step % 200 == 0:
        yield from replanning(1 + step // 200, rng.choice(AGENTS))
    yield event("block", term=1, first_round=step, spans=[[0, BATCH]], **PLAN)
    for number, name in enumerate(AGENTS):
        compute_s = ROUND_S * (0.9 if number == step // 4000 else rng.uniform(0.5, 0.6))
        times_s = {"compute_s": compute_s, "exchange_s": ROUND_S - compute_s}
        yield event("work", member=name, last_round=step, num_samples=SHARE, num_steps=1, **times_s)
    leases = {name: [[n * SHARE, (n + 1) * SHARE]] for n, name in enumerate(AGENTS)}
    yield event("committed", term=1, first_round=step, last_round=step, leases=leases)
    loss, at_work_s = rng.uniform(2, 2.5) / (1 + step / 900), dict.fromkeys(AGENTS, step * ROUND_S)
    yield event("progress", round=step, steps=step, loss=loss, per_s=3200, at_work_s=at_work_s)
    if step % 20 == 0:
        yield event("scores", round=step, metrics={"accuracy": 1 - loss / 3, "test_loss": loss})


def write_run(folder: Path, num_events: int) -> Path:
    rng = random.Random(0)
    events = ((step, *each) for step in count() for each in round_events(step, rng))
    folder.mkdir()
    with (folder / "events.jsonl").open("w") as file:
        for seq, (step, kind, fields) in enumerate(islice(events, num_events)):
            stamp = {"seq": seq, "time_s": 1.8e9 + step * ROUND_S, "kind": kind}
            print(json.dumps(stamp | fields), file=file)
    return folder


def open_run(browser: Browser, folder: Path) -> dict[str, float]:
    """Open a run in the browser, and return the seconds to each stage and the server's memory."""
    command = [sys.executable, "-m", "coterie.cli", "dashboard", folder, "--port=0", "--json"]
    page, began_s = browser.new_page(), time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server, page:
        try:
            url = json.loads(server.stdout.readline())["url"]
            figures = {"link, s": time.monotonic() - began_s}
            page.goto(url)
            for name, selector in (("first paint", "canvas"), ("whole run", "#notice:empty")):
                is_there = "selector => document.querySelector(selector)"
                page.wait_for_function(is_there, arg=selector, timeout=0, polling=20)
                page.evaluate(PAINTED)
                figures[f"{name}, s"] = time.monotonic() - began_s
            assert page.locator("#agents tbody tr").count() == len(AGENTS)
            return figures | {"memory, MB": psutil.Process(server.pid).memory_info().rss / 1e6}
        finally:
            server.terminate()


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--events", type=int, default=1_000_000)
    parser.add_argument("--turns", type=int, default=3)
    args = parser.parse_args()
    if (chromium := shutil.which("chromium")) is None:
        raise SystemExit("chromium is not on PATH. Install it to run this benchmark.")
    with tempfile.TemporaryDirectory() as runs, sync_playwright() as playwright:
        short, long = write_run(Path(runs, "a"), 5000), write_run(Path(runs, "b"), args.events)
        browser = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu"])
        arms, rows = {"short log": short, "without index": long, "with index": long}, []
        for _ in range(args.turns):
            (long / INDEX_FILE).unlink(missing_ok=True)
            rows += ({"arm": arm, **open_run(browser, folder)} for arm, folder in arms.items())
    print_table("Time to open a run", rows, "arm")


if __name__ == "__main__":
    main()
