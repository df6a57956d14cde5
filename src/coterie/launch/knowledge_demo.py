"""`coterie demo knowledge`: agents with few labels each, with and without sharing knowledge.

Both arms use the same samples in each step and the same test set, and take turns seed by seed.
Agents run in this process, on simulated clocks on which each step takes the same time.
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
from coterie.launch.separate_tasks_run import SeparateTasksRun
from coterie.runs.event_text import EventCallback
from coterie.runs.folders import reserve_folder
from coterie.runs.run_lock import exclusive_use

NUM_AGENTS, LABELS_PER_CLASS, NUM_CLASSES = 5, 5, 10
STEPS, BATCH, SHARE_EVERY_STEPS = 200, 20, 10
WIDTH = 16
LEARNING_RATE = 0.002
SEEDS = (2, 3, 4)  # the settings were chosen with 0 and 1
STEP_S = 0.05  # on the agents' clocks
# No acceptance test: it would hold out samples, and both arms must learn from the same ones.
SHARING = {"every": SHARE_EVERY_STEPS, "share": "all", "acceptance": "open"}
ARMS = {"alone": None, "sharing": SHARING}


@dataclass(frozen=True)
class KnowledgeDemoResult:
    """Accuracies of each seed, averaged over agents, and the bytes that a run shared.

    >>> print(KnowledgeDemoResult((0.86, 0.88), (0.93, 0.93), 2_260_000).describe())
    Five agents with 50 labels each classify 87.0 % of unseen digits correctly when each trains \
alone, and 93.0 % when they share knowledge (mean of 2 seeds; gains of +5.0 to +7.0 points). \
Sharing sent 2.26 MB a run.
    """

    alone: tuple[float, ...]
    sharing: tuple[float, ...]
    num_bytes: float

    def describe(self) -> str:
        """The result as text."""
        gains = [100 * (b - a) for a, b in zip(self.alone, self.sharing, strict=True)]
        return (
            f"Five agents with {LABELS_PER_CLASS * NUM_CLASSES} labels each classify "
            f"{100 * fmean(self.alone):.1f} % of unseen digits correctly when each trains alone, "
            f"and {100 * fmean(self.sharing):.1f} % when they share knowledge (mean of "
            f"{len(gains)} seeds; gains of {min(gains):+.1f} to {max(gains):+.1f} points). "
            f"Sharing sent {self.num_bytes / 1e6:.2f} MB a run."
        )

    def as_dict(self) -> dict[str, Any]:
        """The result as plain values."""
        return {
            "alone": fmean(self.alone),
            "sharing": fmean(self.sharing),
            "seeds": {"alone": list(self.alone), "sharing": list(self.sharing)},
            "lesson_bytes": self.num_bytes,
        }


def demo_job(name: str, arm: str, seed: int, steps: int = STEPS) -> Job:
    """The job of one arm and seed.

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
        "score_every": steps,  # only the end counts
        "knowledge": ARMS[arm],
        "agents": NUM_AGENTS,
    }
    return parse_job(job_data, "the demo")


def compare_arms(
    name: str,
    runs: Path,
    show: EventCallback,
    seeds: Sequence[int] = SEEDS,
    steps: int = STEPS,
) -> KnowledgeDemoResult:
    """Run both arms on each seed, in folders of their own."""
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
    with exclusive_use(folder):
        run = SeparateTasksRun(job, folder, show, names, compute_cost=_step_cost_s)
        summary, failure = run.run_to_end()
    if run.stop_reason:  # the other runs could not be compared with it
        raise KeyboardInterrupt
    if failure:
        raise TrainingError(failure)
    return summary
