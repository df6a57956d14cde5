"""Makes a resumed fine-tuning choose its best weights anew if its scores mean something else."""

from __future__ import annotations

import hashlib
import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.user_code import digests, read_modules
from coterie.data.files.sources import DataSource
from coterie.errors import JobError
from coterie.launch.start.caller_requests import callers_functions
from coterie.machine.atomic_file import atomic_write
from coterie.runs.checkpoints.best_weights import (
    BEST_FILE,
    SCORING_FILE,
    keep_as_earlier,
    read_scoring,
)
from coterie.runs.checkpoints.manifest import read_meta
from coterie.runs.folder.run_folder import ResumePoint, RunRefused
from coterie.runs.log.event_log import WARNING_PREFIX

DATA_KEYS = {"columns", "keep", "ignore", "max_length", "chat_template"}
REWARD_KEYS = {"rewards", "reward_weights"}
TEACHER_KEYS = {"teacher", "teacher_bits", "teacher_adapter"}
OBJECTIVE_KEYS = {"max_new_tokens", "max_turns", "top_k", "divergence"}


@contextmanager
def comparable_scores(job: Job, run: Path, resumed: ResumePoint | None) -> Iterator[None]:
    """Record what a run's scores depend on, and set its best weights aside if that has changed.

    If the job is then refused, the run gets both back.
    """
    if not isinstance(job.task, LanguageModelSpec):
        yield
        return
    root = Path(job.root)
    stored = read_scoring(run)
    now = score_inputs(job.task, root)
    before = stored.get("inputs", {})
    if resumed and not before:  # Earlier releases have recorded only the settings.
        meta: Any = read_meta(resumed.checkpoint_folder)[1]
        task = meta.get("job", {}).get("task") or {}
        if task.get("kind") == job.task.kind:
            before = score_inputs(LanguageModelSpec.model_validate(task), root)
            before.pop("the teacher's revision", None)
    changed = [name for name in now if before.get(name, now[name]) != now[name]]
    verb = "have" if changed[1:] else "has"
    if before and not changed and callers_functions(job):  # No file shows what they compute.
        changed = ["the rewards or tools of the calling program"]
        verb = "may have"
    best = run / BEST_FILE
    kept = keep_as_earlier(best) if changed and best.exists() else None
    if kept:
        print(
            f"{WARNING_PREFIX}{' and '.join(changed).capitalize()} {verb} changed, so the best "
            f"weights are chosen anew. The earlier ones are kept in {kept}.",
            file=sys.stderr,
        )
    _write(run, {"inputs": now, "since_s": time.time() if changed else stored.get("since_s", 0.0)})
    try:
        yield
    except RunRefused:
        if kept and not best.exists():
            kept.rename(best)
            _write(run, {**stored, "inputs": before})
        raise


def _write(run: Path, scoring: dict[str, Any]) -> None:
    # A full disk does not stop a run. The next resume then only chooses its best weights anew.
    with suppress(OSError), atomic_write(run / SCORING_FILE) as partial:
        partial.write_text(json.dumps(scoring), "utf-8")


def score_inputs(spec: LanguageModelSpec, root: Path) -> dict[str, str]:
    """Return a digest of each thing on which the held-out score depends, by its name for users."""
    objective = spec.objective.model_dump(exclude_defaults=True) if spec.objective else {}

    def settings(keys: set[str]) -> dict[str, Any]:
        return {key: objective[key] for key in keys & objective.keys()}

    inputs: dict[str, Any] = {"the precision": spec.bits if spec.bits in (4, 8) else None}
    has_file = isinstance(spec.validation, str | list)
    with suppress(JobError):  # The run reports files that cannot be read, if it needs them here.
        files = DataSource.of(spec.validation if has_file else spec.train, root).digest()  # type: ignore[arg-type]
        split = None if has_file else spec.validation
        options = spec.model_dump(include=DATA_KEYS, exclude_defaults=True)
        inputs["the validation data"] = files, split, options
    if spec.objective:
        loss = None if spec.grpo else spec.objective.loss  # GRPO is not scored by its loss.
        tools = spec.online.tools if spec.online else ()
        inputs["the objective"] = (
            settings(OBJECTIVE_KEYS | {"tools"}),
            spec.dpo and spec.dpo.beta,
            loss and (loss.model_dump(), _code(loss.call, root)),
            [_code(name, root) for name in tools],
        )
    if spec.grpo:
        inputs["the reward"] = settings(REWARD_KEYS), [_code(n, root) for n in spec.grpo.rewards]
    if spec.distillation:
        from coterie.llm.training.start_adapter import adapter_digest

        adapter = spec.distillation.teacher_adapter
        inputs["the teacher"] = settings(TEACHER_KEYS), adapter and adapter_digest(root / adapter)
        inputs["the teacher's revision"] = spec.distillation.teacher_revision
    texts = {name: json.dumps(each, sort_keys=True, default=str) for name, each in inputs.items()}
    return {name: hashlib.sha256(text.encode()).hexdigest() for name, text in texts.items()}


def _code(reference: str, root: Path) -> dict[str, str]:
    """Return digests of the user's files that a function or a built-in reward consists of."""
    kind, _, schema = reference.partition(":")
    source = reference.rpartition(":")[0]
    with suppress(OSError, ValueError):  # The run reports a file that is missing.
        if kind == "schema":
            return digests({"": (root / schema).read_text("utf-8", "replace")})
        if source.endswith(".py"):
            path = root / source
            own = {"": path.read_text("utf-8", "replace")}
            return digests(own | read_modules(path.parent, [path.stem]))
        if source and kind != "regex":
            return digests(read_modules(root, [source]))
    return {}
