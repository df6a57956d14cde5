"""Measure how much of their time agents compute at 20 Mbit/s, with and without overlap.

Four hosts train a character transformer with Streaming DiLoCo. The two arms alternate. Needs root.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from benchmarks import ROOT
from benchmarks.common import shakespeare
from benchmarks.common.report import make_parser, print_table, progress
from benchmarks.common.runs import Work, run_on, solo_per_s
from benchmarks.testbed import Bed, Host, testbed

NUM_HOSTS, HOST_CORES, MBIT = 4, 0.42, 20.0
BATCH = 64  # global batch size
ADAM = {"lr": shakespeare.LEARNING_RATE, "fused": True}
STEPS, FRAGMENTS, OVERLAP = 40, 4, 8  # one fragment syncs every 10 steps, overlapping 8 of them
MINUTES = 0.35


def streaming(overlap: int) -> str:
    """Return the Streaming DiLoCo strategy with this many steps of overlap.

    >>> streaming(8)
    'streaming-diloco(40, fragments=4, overlap=8)'
    """
    return f"streaming-diloco({STEPS}, fragments={FRAGMENTS}, overlap={overlap})"


ARMS = (streaming(OVERLAP), streaming(0))


def job(bed: Bed, strategy: str, seed: int) -> dict[str, Any]:
    names = {"model": "network", "test": "test_set", "loss": "loss"}
    task = {key: f"benchmarks.common.shakespeare:{name}" for key, name in names.items()}
    return {
        "name": "overlap",
        "task": {**task, "train": "benchmarks.common.long_epochs:train_set"},
        "optimizer": {"call": "torch.optim:Adam", "with": ADAM},
        "batch": BATCH,
        "seed": seed,
        "strategy": strategy,
        "until": {"minutes": MINUTES},
        "agents": {"local": 0, "remote": NUM_HOSTS, "join_timeout_s": 120.0},
        "listen": f"{bed.address}:0",
        "checkpoint_every_s": 1e6,
        "root": str(ROOT),
    }


def runs(num_seeds: int) -> Iterator[dict[str, Any]]:
    hosts = [Host(f"h{rank}", HOST_CORES, MBIT) for rank in range(NUM_HOSTS)]
    with testbed(hosts) as bed:
        for seed in range(num_seeds):
            for arm in ARMS if seed % 2 == 0 else ARMS[::-1]:
                progress(f"seed {seed}: {arm}")
                try:
                    events = run_on(bed, job(bed, arm, seed))
                except RuntimeError as error:
                    progress(f"failed: {error}")
                    yield {"arm": arm, "failed": True}
                    continue
                yield {"arm": arm, "failed": False, **figures(events)}


def figures(events: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    work = Work.of(events)
    per_s = sum(work.per_s.values())
    losses = [e["metrics"]["test_loss"] for e in events if e["kind"] == "scores"]
    return {
        "busy": list(work.busy.values()),
        "waiting": list(work.waiting.values()),
        "per_s": per_s,
        "of_solo": per_s / sum(solo_per_s(events).values()),
        "loss": losses[-1] if losses else None,
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    print_table("Fraction of time spent computing", runs(parser.parse_args().seeds), "arm")


if __name__ == "__main__":
    main()
