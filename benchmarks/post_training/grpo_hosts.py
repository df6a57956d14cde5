"""Compare the time to a held-out accuracy on three unequal hosts with that on the fastest alone.

Needs root, transformers and peft. The task and the clock are those of `post_training.grpo`. The
hosts have 1, 0.5 and 0.25 cores. The fastest one starts the run, and the others join it. To leave
the base model out of the times, all hosts already have its files, and load them at full speed.

`generation_s` is the part of a step that the learner spends waiting for responses. Generators can
work ahead during an evaluation, so a clock that stops there favours the three hosts. A second
clock therefore counts the evaluations.
"""

from __future__ import annotations

import argparse
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.report import Results, Row, make_parser, progress
from benchmarks.post_training.tasks import (
    STUDENT,
    TASKS,
    add_race_options,
    load_model,
    print_races,
    race_coterie,
    write_race_job,
)
from benchmarks.testbed import Bed, Host, isolated_bed
from benchmarks.training.split_model_runs import Commands

CORES = {"fast": 1.0, "medium": 0.5, "slow": 0.25}
SIDES = {"three hosts": [*CORES], "the fastest alone": ["fast"]}


def race_on(names: list[str], task: str, seed: int, args: argparse.Namespace) -> Row:
    from huggingface_hub.constants import HF_HUB_CACHE

    delay_s = args.round_trip_ms / 4000  # A round trip crosses the links of both hosts twice.
    hosts = [Host(name, CORES[name], args.mbit, delay_s=delay_s) for name in names]
    with TemporaryDirectory() as folder, isolated_bed(hosts) as bed:
        if bed.reservations:
            raise SystemExit(f"The testbed cannot enforce its limits: {bed.reservations[0]}")
        for name in names:
            bed.favour(name)
            (caches := bed.home(name) / ".cache" / "huggingface").mkdir(parents=True)
            (caches / "hub").symlink_to(HF_HUB_CACHE)
        job = write_race_job(Path(folder), TASKS[task], seed, args)
        events = Commands(Path(folder), bed, num_local=1).train(job, names[1:])
        with closing(events):
            return race_coterie(loading_at_full_speed(events, bed, names[1:]), args)


def loading_at_full_speed(
    events: Iterable[Row], bed: Bed, names: list[str]
) -> Generator[Row, None, None]:
    """Lift the limits of some hosts once they are measured, until they have loaded the model."""
    loading = {*names}
    for event in events:
        for name in loading if event["kind"] == "roles" else ():
            bed.change(name, cores=CORES["fast"])
        if event.get("state") == "ready" and event["member"] in loading:
            loading.remove(name := event["member"])
            bed.change(name, cores=CORES[name])
        if event["kind"] == "scores" and loading:
            raise SystemExit(f"Training began before {min(loading)} had loaded the model.")
        yield event


def measure(task: str, args: argparse.Namespace) -> Iterator[Row]:
    load_model(STUDENT)  # This downloads the model, because the hosts cannot.
    for seed in args.seeds:
        row = {"task": task, "seed": seed}
        for side in [*SIDES][:: (-1) ** seed]:
            progress(f"{task} on {side}, seed {seed}")
            row[side] = race_on(SIDES[side], task, seed, args)
        yield row


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    add_race_options(parser, ["sums"])
    parser.add_argument("--mbit", type=float, default=10.0)
    parser.add_argument("--round-trip-ms", type=float, default=80.0)
    args = parser.parse_args()
    results = Results(args, [])
    for task in () if args.show else args.tasks:
        results.add(measure(task, args))
    print_races("GRPO on unequal hosts", results.measured, *SIDES)


if __name__ == "__main__":
    main()
