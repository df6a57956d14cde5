"""`coterie demo knowledge`, which trains agents with few labels, with and without sharing.

Both arms use the same samples in each step and the same test set, and alternate seed by seed. The
agents run in this process, on simulated clocks on which every step takes the same time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from coterie.config.installed import check_installed
from coterie.config.job import Job, parse_job
from coterie.errors import TrainingError
from coterie.launch.in_process.separate_tasks import train_separate_tasks
from coterie.runs.folder.find_run import reserve_folder
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.log.event_text import EventCallback
from coterie.runs.recorder import RunRecorder

NUM_AGENTS = 5
LABELS_PER_CLASS = 5
NUM_CLASSES = 10
STEPS = 200
BATCH = 20
SHARE_EVERY_STEPS = 10
WIDTH = 16
LEARNING_RATE = 0.002
SEEDS = (2, 3, 4)  # The settings were tuned on 0 and 1.
STEP_S = 0.05  # on the agents' clocks
# An acceptance test would hold out samples, but both arms must train on the same data.
SHARING = {"every": SHARE_EVERY_STEPS, "share": "all", "acceptance": "open"}
ARMS = {"alone": None, "sharing": SHARING}


@dataclass(frozen=True)
class KnowledgeDemoResult:
    """The mean accuracy of the agents for each seed, and the bytes that one run sent.

    >>> print(KnowledgeDemoResult((0.86, 0.88), (0.93, 0.93), 2_260_000).describe())
    Five agents with 50 labels each, evaluated on unseen digits (mean of 2 seeds):
      training alone     87.0% accuracy
      sharing knowledge  93.0% accuracy (gains of +5.0 to +7.0 points)
    Sharing sent 2.26 MB per run.
    """

    alone: tuple[float, ...]
    sharing: tuple[float, ...]
    num_bytes: float

    def describe(self) -> str:
        gains = [100 * (b - a) for a, b in zip(self.alone, self.sharing, strict=True)]
        return (
            f"Five agents with {LABELS_PER_CLASS * NUM_CLASSES} labels each, evaluated on unseen "
            f"digits (mean of {len(gains)} seeds):\n"
            f"  training alone     {fmean(self.alone):.1%} accuracy\n"
            f"  sharing knowledge  {fmean(self.sharing):.1%} accuracy "
            f"(gains of {min(gains):+.1f} to {max(gains):+.1f} points)\n"
            f"Sharing sent {self.num_bytes / 1e6:.2f} MB per run."
        )

    def as_dict(self) -> dict[str, Any]:
        return {
            "alone": fmean(self.alone),
            "sharing": fmean(self.sharing),
            "seeds": {"alone": list(self.alone), "sharing": list(self.sharing)},
            "lesson_bytes": self.num_bytes,
        }


def demo_job(name: str, arm: str, seed: int, steps: int = STEPS) -> Job:
    """Build the job for one arm and seed.

    >>> demo_job("demo", "alone", 0).knowledge is None, demo_job("demo", "sharing", 0).agents.local
    (True, 5)
    """
    digits = "coterie.tasks.digits"

    def task(agent: int) -> dict[str, Any]:
        few = {"agent": NUM_AGENTS * seed + agent, "per_class": LABELS_PER_CLASS}
        return {
            "model": {"call": f"{digits}:model", "with": {"width": WIDTH}},
            "train": {"call": f"{digits}:few_labels", "with": few},
            "test": f"{digits}:test_set",
            "metrics": {"accuracy": f"{digits}:accuracy"},
            "classes": [str(digit) for digit in range(NUM_CLASSES)],
        }

    tasks = {f"digits-{chr(ord('a') + agent)}": task(agent) for agent in range(NUM_AGENTS)}
    job_data: dict[str, Any] = {
        "name": f"{name}-{arm}-{seed}",
        "task": {"kind": "separate", "tasks": tasks},
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": LEARNING_RATE}},
        "batch": BATCH,
        "seed": seed,
        "until": {"steps": steps},
        "score_every": steps,  # Only the final score matters.
        "knowledge": ARMS[arm],
        "agents": NUM_AGENTS,
    }
    return parse_job(job_data, "the demo")


def compare_arms(
    name: str, runs: Path, show: EventCallback, seeds: Sequence[int] = SEEDS, steps: int = STEPS
) -> KnowledgeDemoResult:
    """Run both arms with each seed, each in its own run folder."""
    check_installed(demo_job(name, "alone", seeds[0]))
    scores: dict[str, list[float]] = {arm: [] for arm in ARMS}
    sent_bytes: list[int] = []
    for seed in seeds:
        for arm in ARMS:
            summary = _run_job(demo_job(name, arm, seed, steps), runs, show)
            scores[arm].append(summary["accuracy"])
            if arm == "sharing":
                sent_bytes.append(sum(summary["published_bytes"].values()))
    return KnowledgeDemoResult(tuple(scores["alone"]), tuple(scores["sharing"]), fmean(sent_bytes))


def _step_cost_s(agent: str, batches: Sequence[int]) -> float:
    return STEP_S * len(batches)


def _run_job(job: Job, runs: Path, show: EventCallback) -> dict[str, Any]:
    folder = reserve_folder(runs, job.name)
    names = [f"agent-{number}" for number in range(NUM_AGENTS)]
    with exclusive_use(folder), RunRecorder(folder, job, show) as run:
        end = train_separate_tasks(job, run, names, compute_cost=_step_cost_s)
    if run.is_interrupted:  # A stopped run cannot be compared with the others.
        raise KeyboardInterrupt
    if end.exit_code:
        raise TrainingError(end.summary["error"])
    return end.summary
