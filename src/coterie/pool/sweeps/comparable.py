"""Decides by which metric the trials of a sweep are ranked, and refuses unfair comparisons."""

from __future__ import annotations

import re

from coterie.config.best_metric import BestMetric, best_metric_of
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.task_specs import NEGATIVE_LOSS, TEST_LOSS
from coterie.errors import JobError
from coterie.pool.sweeps.space import Axis, Space

# Keys that change how a model is built or trained, but not how it is evaluated.
TRAINING_KEYS = re.compile(
    r"(optimizer|scheduler|batch|seed|until\.(epochs|steps)|task\.(model|trunk|lora|bits|precision"
    r"|max_grad_norm|jitter|flip|size|algorithm\.with|distillation\.max_lag|grpo\.(loss|group_size"
    r"|clip_\w+|max_ratio|max_lag|scale_rewards|temperature|kl_penalty|skip_cut_off)))(\..+)?"
)
LOSS_KEYS = re.compile(r"task\.(loss|weight|balance|dpo|tasks\.[^.]+\.(loss|weight))(\..+)?")


def ranking_metric(job: Job) -> BestMetric:
    """Return the metric that selects each trial's best weights, and ranks the trials."""
    if job.has_separate_tasks:
        raise JobError("Separate tasks have no single score to rank. Sweep one task at a time.")
    if job.task is None and job.best is None:
        raise JobError(
            "A sweep needs a metric. Name one that Trainer, Lightning, Keras or me.score reports, "
            "or a key of the --score-file, as in: coterie submit --best eval_loss:min"
        )
    best = job.best or best_metric_of(None, job.task.scores if job.task else ())
    if not best.has_direction():
        raise JobError(
            f"Say whether the lowest or the highest `{best.metric}` is best, as in: coterie "
            f"submit --best {best.metric}:min"
        )
    return best


def check_comparable(job: Job, space: Space, best: BestMetric) -> None:
    """Raise JobError unless the scores of all trials would mean the same."""
    if job.until.keys() == {"minutes"}:
        raise JobError(
            "With `until.minutes`, trials on faster devices would train for more steps. Limit the "
            "job by epochs or steps instead."
        )
    for axis in () if job.script else space.axes:
        _check_axis(job, axis, best)


def _check_axis(job: Job, axis: Axis, best: BestMetric) -> None:
    key = axis.key
    is_language_model = isinstance(job.task, LanguageModelSpec)
    by_loss = best.metric.rpartition("/")[2] in (TEST_LOSS, NEGATIVE_LOSS)
    has_batch_loss = job.task is not None and job.task.kind in ("contrastive", "prototypes")
    if by_loss and (LOSS_KEYS.fullmatch(key) or (key == "batch" and has_batch_loss)):
        other = "" if is_language_model else "Rank them by another metric with --best. "
        raise JobError(
            f"`{key}` changes the meaning of `{best.metric}`, so the trials could not be ranked. "
            f"{other}To try its values without a ranking, submit each as a job."
        )
    is_known = TRAINING_KEYS.fullmatch(key) or LOSS_KEYS.fullmatch(key)
    if not is_known or (is_language_model and key == "task.model"):
        raise JobError(
            f"A sweep cannot vary `{key}`, because its trials share their data and "
            "evaluation. Vary lr, batch, epochs, steps, seed, lora, or a key of the optimizer, the "
            "scheduler or the model."
        )
    if key.startswith("task.lora.") and getattr(job.task, "lora", None) is None:
        raise JobError(f"This job trains no LoRA adapter. Remove {axis.name} from the sweep.")
