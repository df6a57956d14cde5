"""Compare the time and traffic until a target loss on four hosts with slow links.

All arms train the same task from the same weights, on the same samples in the same order. They run
one after another, in an order that rotates with the seed. Needs root.

DDP's loss curve does not depend on the link. Unless `--full` is given, the DDP arms run to the
target once on loopback, and their time and traffic are extrapolated from six steps on the slow
links. Coterie and torchft always run to the target.

With `--round-trip-ms`, the hosts and Coterie's coordinator are all that far from each other. The
testbed's switch then carries the traffic, with queues of 200 ms, and TCP uses CUBIC.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from benchmarks import ROOT
from benchmarks.common import curves, shakespeare
from benchmarks.common.curves import Outcome, Point, at, crossing, extrapolated
from benchmarks.common.ranks import TIMEOUT_S, Meter, Place, await_all, free_port
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, ratio, select
from benchmarks.testbed import Bed, Host, IsolatedBed, isolated_bed, measure, round_trip_s, testbed

NUM_HOSTS = 4
HOST_CORES = 0.45
# Only the best setting of the first seed runs with the others.
SETTINGS: Mapping[str, Sequence[str]] = {
    "ddp": ("fp32",),
    "fp16": ("fp16",),
    "powersgd": ("powersgd-1", "powersgd-4"),
    "torchft": ("diloco-25",),  # the fastest of 10, 25 and 50 local steps at 10 Mbit/s
}
OURS = (
    "chain(Every(5, overlap=2), ErrorFeedback(ChunkTopK(4096, 64)), Reduce(), "
    "Outer(1.0, 0.3, nesterov=True))"
)
ARMS = ("ours", *SETTINGS)
POWERSGD_PLAIN_STEPS = 2  # uncompressed steps at the start; torch requires at least two
STEADY_STEPS = 6
MAX_STEPS = 800


@dataclass(frozen=True)
class Campaign:
    target: float
    strategies: tuple[str, ...]
    peers_python: str
    full: bool
    round_trip_ms: float


# -- peers ---------------------------------------------------------------------------------------


def run_peer(
    campaign: Campaign, place: Place, setting: str, seed: int, options: Sequence[str]
) -> tuple[list[dict[str, Any]], Meter]:
    """Run one baseline on all ranks, and return the log of rank 0 and the meter."""
    is_diloco = setting.startswith("diloco")
    module = "benchmarks.sync.peers." + ("torchft_diloco" if is_diloco else "ddp")
    python = campaign.peers_python if is_diloco else sys.executable
    shared = {"WORLD_SIZE": str(NUM_HOSTS), "MASTER_ADDR": place.master}
    shared["MASTER_PORT"] = str(free_port())
    with TemporaryDirectory() as folder, Meter(place.bed).running() as meter:
        log = Path(folder) / "rank0.jsonl"
        argv = [python, "-m", module, setting, "--log", str(log), "--seed", str(seed), *options]
        words = [Path(folder) / f"{rank}.log" for rank in range(NUM_HOSTS)]
        ranks = [
            place.start(rank, argv, {**shared, "RANK": str(rank)}, words[rank])
            for rank in range(NUM_HOSTS)
        ]
        await_all(ranks, lambda: "\n".join(word.read_text()[-2000:] for word in words))
        return [json.loads(line) for line in log.read_text().splitlines()], meter


def points_of(log: Sequence[Mapping[str, Any]], seed: int) -> tuple[Point, ...]:
    first = Point(0, 0.0, first_loss(seed))
    scored = [event for event in log if event["kind"] == "scores"]
    return (first, *(Point(e["step"], e["seconds"], e["loss"]) for e in scored))


def first_loss(seed: int) -> float:
    return shakespeare.held_out_loss(shakespeare.begin(seed))


def peer_to_target(campaign: Campaign, place: Place, setting: str, seed: int) -> Outcome:
    options = ["--steps", str(MAX_STEPS), "--until-loss", str(campaign.target)]
    log, meter = run_peer(campaign, place, setting, seed, options)
    points = points_of(log, seed)
    seconds = crossing([(p.seconds, p.loss) for p in points], campaign.target)
    steps = crossing([(p.steps, p.loss) for p in points], campaign.target)
    clock = [(event["seconds"], event["time_s"]) for event in log]
    start_s = clock[0][1]
    stop_s = at(clock, seconds) if seconds is not None else clock[-1][1]
    return Outcome(
        setting, seed, place.mbit, seconds, steps, points, "run to the target",
        num_bytes=meter.num_bytes(start_s, stop_s) if seconds is not None else None,
        host_cores=meter.cores(start_s, stop_s),
    )  # fmt: skip


def peer_by_steps(campaign: Campaign, place: Place, whole: Outcome, seed: int) -> Outcome:
    """Extrapolate from a few timed steps, using the step count of a complete run."""
    plain = POWERSGD_PLAIN_STEPS if whole.setting.startswith("powersgd") else 0
    num = plain + 1 + STEADY_STEPS
    log, meter = run_peer(
        campaign, place, whole.setting, seed, ["--steps", str(num), "--score-every", "0"]
    )
    ends = {event.get("step", 0): event for event in log}
    first, last = ends[plain + 1], ends[num]  # the first step also builds buckets
    first_bytes = meter.num_bytes(ends[0]["time_s"], first["time_s"])
    step_bytes = meter.num_bytes(first["time_s"], last["time_s"]) / STEADY_STEPS
    step_s = (last["seconds"] - first["seconds"]) / STEADY_STEPS
    left = whole.steps - plain - 1 if whole.steps is not None else None
    return replace(
        whole,
        mbit=place.mbit,
        seconds=extrapolated(first["seconds"], step_s, left) if left is not None else None,
        num_bytes=extrapolated(first_bytes, step_bytes, left) if left is not None else None,
        how=f"steps of a whole run × {STEADY_STEPS} steady steps",
        step_s=step_s,
        host_cores=meter.cores(first["time_s"], last["time_s"]),
    )


# -- Coterie -------------------------------------------------------------------------------------


def job(campaign: Campaign, bed: Bed, strategy: str, seed: int) -> dict[str, Any]:
    names = {"model": "network", "train": "train_set", "test": "test_set", "loss": "loss"}
    task: dict[str, Any] = {
        key: f"benchmarks.common.shakespeare:{name}" for key, name in names.items()
    }
    return {
        "name": "sync",
        "task": {**task, "metrics": {"likelihood": "benchmarks.common.shakespeare:likelihood"}},
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": shakespeare.LEARNING_RATE}},
        "batch": shakespeare.BATCH,
        "seed": seed,
        "strategy": strategy,
        "until": {
            "likelihood": curves.likelihood(campaign.target),
            "steps": MAX_STEPS,
        },
        "agents": {"local": 0, "remote": NUM_HOSTS, "join_timeout_s": 180.0},
        "listen": f"{bed.address}:0",
        "checkpoint_every_s": 1e6,  # no other arm saves anything
        "root": str(ROOT),
    }


def run_ours(
    campaign: Campaign, bed: Bed, strategy: str, seed: int
) -> tuple[list[dict[str, Any]], Meter]:
    """Run Coterie with one agent per host, and return its events and the meter."""
    from coterie.runs.log.event_log import read

    with TemporaryDirectory() as name, Meter(bed).running() as meter:
        folder = Path(name)
        (folder / "job.yaml").write_text(yaml.safe_dump(job(campaign, bed, strategy, seed)))
        command = [sys.executable, "-m", "coterie.cli"]
        events, key = folder / "sync" / "events.jsonl", folder / "sync" / "join.key"
        with (folder / "host.log").open("w") as words, bed.inside():
            host = subprocess.Popen(
                [*command, "train", str(folder / "job.yaml"), "--runs", name, "--plain"],
                stdout=words, stderr=words, text=True,
            )  # fmt: skip
        programs = [host]
        try:
            endpoint = await_endpoint(events, key, host)
            joining = [*command, "join", endpoint, "--key", str(key), "--root", str(ROOT)]
            for rank, place in enumerate(bed.hosts):
                with (folder / f"{rank}.log").open("w") as words:
                    argv = [*joining, "--name", place, "--threads", "1"]
                    programs.append(bed.run(place, argv, stdout=words, stderr=words))
            host.wait(TIMEOUT_S)
        finally:
            for program in programs:
                if program.poll() is None:
                    program.terminate()
                program.wait()
        if host.returncode:
            raise RuntimeError("\n".join(p.read_text()[-2000:] for p in folder.glob("*.log")))
        return read(events), meter


def await_endpoint(events: Path, key: Path, host: subprocess.Popen[str]) -> str:
    from coterie.runs.log.event_log import read

    while host.poll() is None:
        if key.exists() and events.exists() and (found := read(events)):
            return str(found[0]["endpoint"])
        time.sleep(0.1)
    raise RuntimeError("The run ended before it accepted agents.")


def ours_to_target(campaign: Campaign, place: Place, strategy: str, seed: int) -> Outcome:
    """Run Coterie to the target. Its clock starts at the first plan."""
    assert place.bed is not None
    events, meter = run_ours(campaign, place.bed, strategy, seed)
    run = curves.ours(events, first_loss(seed), shakespeare.BATCH)
    seconds = crossing([(p.seconds, p.loss) for p in run.points], campaign.target)
    stop_s = run.began_s + run.clock(seconds if seconds is not None else run.points[-1].seconds)
    reached = seconds is not None
    return Outcome(
        strategy, seed, place.mbit, seconds,
        crossing([(p.steps, p.loss) for p in run.points], campaign.target),
        run.points, "run to the target",
        num_bytes=meter.num_bytes(run.began_s, stop_s) if reached else None,
        host_cores=meter.cores(run.began_s, stop_s),
        before_s=run.before_s,
        before_bytes=meter.num_bytes(run.began_s - run.before_s, run.began_s),
    )  # fmt: skip


# -- command line --------------------------------------------------------------------------------


def outcomes(
    campaign: Campaign, arms: Sequence[str], seeds: int, rates: Sequence[float]
) -> Iterator[dict[str, Any]]:
    """Yield the calibration of each testbed and the outcome of each arm."""
    whole: dict[tuple[str, int], Outcome] = {}
    tried: dict[tuple[str, float], list[Outcome]] = {}
    for seed in range(seeds):
        for mbit in rates:
            link = {"mbit": mbit, "round_trip_ms": campaign.round_trip_ms}
            with bed_with(**link) as bed:
                yield {"kind": "bed", "seed": seed, **link, **calibration(bed)}
                turned = [*arms[seed % len(arms) :], *arms[: seed % len(arms)]]
                for arm in turned:
                    for setting in grid(campaign, arm, tried.get((arm, mbit), [])):
                        progress(f"seed {seed}, {mbit:g} Mbit/s: {setting}")
                        done = one(campaign, Place(bed, mbit), arm, setting, seed, whole)
                        tried.setdefault((arm, mbit), []).append(done)
                        yield {"kind": "outcome", "arm": arm, **asdict(done), **link}


def bed_with(mbit: float, round_trip_ms: float) -> AbstractContextManager[Bed]:
    hosts = [Host(f"h{rank}", HOST_CORES, mbit) for rank in range(NUM_HOSTS)]
    if not round_trip_ms:
        return testbed(hosts)
    # A round trip crosses two links twice.
    return isolated_bed([replace(host, delay_s=round_trip_ms / 4000) for host in hosts])


def calibration(bed: Bed) -> dict[str, Any]:
    measured: dict[str, Any] = {"figures": [asdict(figure) for figure in measure(bed)]}
    if isinstance(bed, IsolatedBed):
        measured["measured_round_trip_s"] = round_trip_s(bed, "h0", "h1")
    return measured


def link_of(row: Row) -> tuple[float, float]:
    """Return the round trip in milliseconds and the rate. Older results had no latency."""
    return row.get("round_trip_ms", 0.0), row["mbit"]


def grid(campaign: Campaign, arm: str, tried: Sequence[Outcome]) -> Sequence[str]:
    """Return all settings of an arm for the first seed, and only the fastest one afterwards."""
    settings = campaign.strategies if arm == "ours" else SETTINGS[arm]
    reached = [outcome for outcome in tried if outcome.seconds is not None]
    if len(tried) < len(settings) or not reached:
        return settings
    first = [outcome for outcome in reached if outcome.seed == reached[0].seed]
    return (min(first, key=lambda outcome: outcome.seconds or 0.0).setting,)


def one(
    campaign: Campaign,
    place: Place,
    arm: str,
    setting: str,
    seed: int,
    whole: dict[tuple[str, int], Outcome],
) -> Outcome:
    """Run one setting. A failure is returned as an outcome without a time."""
    try:
        if arm == "ours":
            return ours_to_target(campaign, place, setting, seed)
        if arm == "torchft" or campaign.full:
            return peer_to_target(campaign, place, setting, seed)
        if (setting, seed) not in whole:
            whole[setting, seed] = peer_to_target(campaign, Place(None), setting, seed)
        return peer_by_steps(campaign, place, whole[setting, seed], seed)
    except (RuntimeError, subprocess.TimeoutExpired) as error:
        progress(f"{setting} failed: {error}")
        return Outcome(setting, seed, place.mbit, None, None, (), f"failed: {str(error)[-400:]}")


def report(measured: Sequence[Row]) -> None:
    outcomes = select(measured, kind="outcome")
    ddp = {(link_of(row), row["seed"]): row for row in select(outcomes, setting="fp32")}
    rows = []
    for row in outcomes:
        base = ddp.get((link_of(row), row["seed"]), {})
        total_s = row["seconds"] and row["seconds"] + row["before_s"]
        rows.append(
            {
                "round_trip_ms": link_of(row)[0],
                **{key: row[key] for key in ("mbit", "setting", "seconds", "steps")},
                "measuring, s": row["before_s"],
                "MB": ratio(row["num_bytes"], 1e6),
                "speed-up over DDP": ratio(base.get("seconds"), row["seconds"]),
                "with measuring": ratio(base.get("seconds"), total_s),
                "bytes saved, factor": ratio(base.get("num_bytes"), row["num_bytes"]),
                "extrapolated": row["step_s"] is not None,
            }
        )
    print_table("Time and traffic until the target loss", rows, "mbit round_trip_ms setting")


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--mbit", type=float, nargs="+", default=[10.0, 100.0])
    parser.add_argument("--round-trip-ms", type=float, default=0.0, help="between any two hosts")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS)
    parser.add_argument("--strategy", nargs="+", default=[OURS], help="strategies for Coterie")
    parser.add_argument("--target", type=float, default=shakespeare.TARGET, help="held-out loss")
    parser.add_argument("--full", action="store_true", help="run DDP all the way to the target")
    parser.add_argument("--peers-python", default=sys.executable, help="a Python with torchft")
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        campaign = Campaign(
            args.target, tuple(args.strategy), args.peers_python, args.full, args.round_trip_ms
        )
        results.add(outcomes(campaign, args.arms, args.seeds, args.mbit))
    report(results.measured)


if __name__ == "__main__":
    main()
