"""Measure the throughput of four hosts when one is ten times slower. Needs root.

`of_solo` divides the throughput by the sum of the hosts' individual speeds, which are measured
before
every run and averaged per seed. The arm with equal shares is a short all-reduce window.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean
from typing import Any

from benchmarks import ROOT
from benchmarks.common import shakespeare
from benchmarks.common.report import make_parser, print_table, progress, select
from benchmarks.common.runs import Work, run_on, solo_per_s
from benchmarks.testbed import Bed, Host, testbed

HOST_CORES, SLOW_CORES, MBIT = 0.45, 0.045, 100.0
ADAM = {"lr": shakespeare.LEARNING_RATE, "fused": True}  # an unfused step would dominate the time
STARTING_CORES = 0.9  # for the slow host's start-up, which is not measured
NUM_HOSTS, SLOW = 4, "slow"
BATCH = 128  # global batch size
STEPS = 48  # local steps per round
MINUTES = 0.25
WINDOWS_ALONE = 0.05  # the run ends right after its baseline windows
STRATEGIES = {
    "asynchronous": (
        f"chain(DyLU({STEPS}), ErrorFeedback(Int8()), Push(), Discount(0.5), Outer(1.0))"
    ),
    "DyLU": f"chain(DyLU({STEPS}), ErrorFeedback(Int8()), Reduce(), Outer(1.0))",
    "shares": f"chain(Every({STEPS}), ErrorFeedback(Int8()), Reduce(), Outer(1.0))",
}
EQUAL = "equal shares"


def job(bed: Bed, arm: str, seed: int) -> dict[str, Any]:
    task = {
        key: f"benchmarks.common.long_epochs:{name}"
        for key, name in (("model", "network"), ("train", "train_set"))
    }
    task |= {
        key: f"benchmarks.common.shakespeare:{name}"
        for key, name in (("test", "test_set"), ("loss", "loss"))
    }
    return {
        "name": "slow",
        "task": task,
        "optimizer": {"call": "torch.optim:Adam", "with": ADAM},
        "batch": BATCH,
        "seed": seed,
        "strategy": STRATEGIES.get(arm, "all-reduce-fp16"),
        "until": {"minutes": WINDOWS_ALONE if arm == EQUAL else MINUTES},
        "baselines": ["solo", "equal"] if arm == EQUAL else [],
        "agents": {"local": 0, "remote": NUM_HOSTS, "join_timeout_s": 120.0},
        "listen": f"{bed.address}:0",
        "checkpoint_every_s": 1e6,
        "root": str(ROOT),
    }


def slowing(bed: Bed) -> Callable[[Mapping[str, Any]], None]:
    """Return an event handler that slows down the slow host once its agent is ready."""
    bed.change(SLOW, cores=STARTING_CORES)

    def hear(event: Mapping[str, Any]) -> None:
        if event["kind"] == "agent" and (event["member"], event["state"]) == (SLOW, "ready"):
            bed.change(SLOW, cores=SLOW_CORES)

    return hear


def runs(num_seeds: int, arms: Sequence[str]) -> Iterator[dict[str, Any]]:
    hosts = [Host(f"h{rank}", HOST_CORES, MBIT) for rank in range(NUM_HOSTS - 1)]
    with testbed([Host(SLOW, SLOW_CORES, MBIT), *hosts]) as bed:
        for seed in range(num_seeds):
            here = [arm for arm in arms if seed == 0 or arm != EQUAL]  # one seed is enough for it
            turned = [*here[seed % len(here) :], *here[: seed % len(here)]]
            for arm in turned:
                progress(f"seed {seed}: {arm}")
                try:
                    events = run_on(bed, job(bed, arm, seed), slowing(bed))
                except RuntimeError as error:
                    progress(f"failed: {error}")
                    yield {"arm": arm, "seed": seed, "failed": True}
                    continue
                yield {"arm": arm, "seed": seed, **figures(events, arm)}


def figures(events: Sequence[Mapping[str, Any]], arm: str) -> dict[str, Any]:
    solo = solo_per_s(events)
    if arm == EQUAL:
        equal = [
            e["per_s"] for e in events if e["kind"] == "window" and e["arm"] == EQUAL.split()[0]
        ]
        return {"solo": solo, "per_s": equal[-1]}
    work = Work.of(events)
    fast = [name for name in work.busy if name != SLOW]
    return {
        "solo": solo,
        "per_s": sum(work.per_s.values()),
        "each_per_s": work.per_s,
        "fast_busy": [work.busy[name] for name in fast],
        "slow_busy": work.busy.get(SLOW),
        "waiting": list(work.waiting.values()),
        "batch": list(work.batch.values()),
    }


def compared(done: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Relate each successful run to the mean individual speeds of its seed.

    >>> run = {"arm": "DyLU", "seed": 0, "solo": {"h0": 8.0, "slow": 2.0}, "per_s": 9.0,
    ...        "each_per_s": {"h0": 8.0, "slow": 1.0}}
    >>> [found] = compared([run])
    >>> found["of_solo"], found["fast_of_solo"], found["slow_of_solo"]
    (0.9, [1.0], 0.5)
    """
    good = [each for each in done if "solo" in each]
    found = []
    for each in good:
        beside = [other["solo"] for other in good if other["seed"] == each["seed"]]
        solo = {name: fmean(other[name] for other in beside) for name in each["solo"]}
        parts = {n: per_s / solo[n] for n, per_s in each.get("each_per_s", {}).items()}
        own = {
            "solo_per_s": sum(each["solo"].values()),
            "of_solo": each["per_s"] / sum(solo.values()),
            "fast_of_solo": [part for name, part in parts.items() if name != SLOW],
            "slow_of_solo": parts.get(SLOW),
        }
        found.append({**each, **own})
    return found


COLUMNS = ("of_solo", "per_s", "fast_of_solo", "slow_of_solo", "fast_busy", "slow_busy", "waiting")


def main() -> None:
    parser, arms = make_parser(__doc__), [*STRATEGIES, EQUAL]
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--arms", nargs="+", choices=arms, default=arms)
    args = parser.parse_args()
    rows = list(runs(args.seeds, args.arms))
    print_table("Throughput with one slow host", compared(rows), "arm", COLUMNS)
    print_table("Failed runs", select(rows, failed=True), "arm", ["seed"])


if __name__ == "__main__":
    main()
