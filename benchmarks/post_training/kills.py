"""Kill generators and the learner of a GRPO run, and audit its prompts.

Needs transformers and peft. Three local agents train SmolLM2-135M-Instruct on sums for two epochs,
and the run restarts those that die. A generator gets SIGKILL at a random moment after a step has
used its responses. The learner gets it once, halfway through those kills. If the table shows fewer
kills than you asked for, the run ended too early, so raise `--prompts`.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.post_training.tasks import TASKS, add_job_options, write_job
from benchmarks.training.split_model_runs import Commands, RunFailed
from coterie.runs.log.audit import audit

NUM_AGENTS, NUM_EPOCHS, NUM_VALIDATION = 3, 2, 4
MAX_DELAY_S = 1.0


class Killer:
    """Follows the events of a run, and kills an agent in each role of `remaining` in turn."""

    def __init__(self, num_generators: int, seed: int) -> None:
        self.remaining, self.killed = ["generator"] * num_generators, list[str]()
        self.remaining.insert(num_generators // 2, "learner")
        self._rng = random.Random(seed)
        self._learners: set[str] = set()
        self._pids: dict[str, int] = {}
        self._ready: set[str] = set()

    def observe(self, event: Row) -> None:
        if event["kind"] == "roles":
            self._learners = {name for name, roles in event["roles"].items() if "learns" in roles}
        elif event["kind"] == "agent":
            if "pid" in event:
                self._pids[event["member"]] = event["pid"]
            if event["state"] == "ready":
                self._ready.add(event["member"])
            elif event["state"] == "lost":
                self._ready.discard(event["member"])
        elif event["kind"] == "responses" and self.remaining:
            generators = {*event["generators"]} - self._learners
            names = generators if self.remaining[0] == "generator" else self._learners
            if victims := sorted(names & self._ready & self._pids.keys()):
                self._kill(self._rng.choice(victims))

    def _kill(self, name: str) -> None:
        time.sleep(self._rng.uniform(0, MAX_DELAY_S))
        os.kill(self._pids.pop(name), signal.SIGKILL)
        self._ready.remove(name)
        self.killed.append(self.remaining.pop(0))
        progress(f"killed the {self.killed[-1]} {name}")


def measure(seed: int, args: argparse.Namespace) -> Row:
    (train, held_out), killer, log = TASKS["sums"].split(), Killer(args.kills, seed), []
    options = ["--reward", TASKS["sums"].reward, "--epochs", NUM_EPOCHS, "--seed", seed]
    with TemporaryDirectory() as folder:
        records = train[: args.prompts], held_out[:NUM_VALIDATION]
        job = write_job(Path(folder), *records, [*options, *args.finetune.split()])
        try:
            for event in Commands(Path(folder)).train(job, (), "--agents", NUM_AGENTS):
                log.append(event)
                killer.observe(event)
        except RunFailed as failure:
            progress(str(failure))
    counts = audit(log)
    return {
        "generators killed": killer.killed.count("generator"),
        "learners killed": killer.killed.count("learner"),
        "agents lost": len(select(log, kind="agent", state="lost")),
        "finished": bool(select(log, kind="stopped", ok=True)),
        "epochs audited": len(counts.epochs),
        "prompts lost": counts.num_lost + counts.num_unrecorded,
        "prompts repeated": counts.num_repeated,
        "whole_s": log[-1]["time_s"] - log[0]["time_s"] if log else None,
    }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    add_job_options(parser)
    parser.add_argument("--prompts", type=int, default=64, help="in an epoch")
    parser.add_argument("--kills", type=int, default=10, help="of generators")
    args = parser.parse_args()
    results = Results(args, [])
    results.add(measure(seed, args) for seed in (() if args.show else args.seeds))
    print_table("GRPO under kills", results.measured)


if __name__ == "__main__":
    main()
