"""Makes a resumed run choose its best weights anew if its scores mean something else."""

from __future__ import annotations

import hashlib
import json
import math
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from coterie.config.fields import CallableRef, JobSection
from coterie.config.hub_specs import DetectionSpec
from coterie.config.images_spec import ImagesSpec
from coterie.config.job import Job, parse_job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.named_code import THIS_PROCESS
from coterie.config.reinforcement_specs import ALGORITHMS
from coterie.config.task_section import TaskSection
from coterie.config.task_specs import PrototypesSpec
from coterie.config.user_code import digests, read_modules
from coterie.data.files.sources import DataSource
from coterie.errors import JobError
from coterie.launch.start.caller_requests import callers_functions
from coterie.machine.files.atomic_file import atomic_write
from coterie.migrations.references import former_references
from coterie.runs.checkpoints.best_weights import (
    SCORING_FILE,
    best_file,
    keep_as_earlier,
    read_score,
    read_scoring,
)
from coterie.runs.checkpoints.manifest import read_meta
from coterie.runs.folder.run_folder import ResumePoint, RunRefused
from coterie.runs.log.event_log import WARNING_PREFIX

FILE = "the file"
TEST_DATA, VALIDATION_DATA = "the test data", "the validation data"
UNNAMED = "the objects of the calling program"
DATA_KEYS = {"columns", "keep", "ignore", "max_length", "chat_template"}
REWARD_KEYS = {"rewards", "reward_weights"}
TEACHER_KEYS = {"teacher", "teacher_bits", "teacher_adapter"}
OBJECTIVE_KEYS = {"max_new_tokens", "max_turns", "top_k", "divergence"}
ACTING_KEYS = {"deterministic", "max_idle_steps"}
# Every other key of a task can change what the score of given weights means.
UNSCORED_KEYS = {"use", "blocks", "stages", "place", "priority", "agents", "optimizer", "balance"}
UNSCORED_KEYS |= {"balance_version", "split_version", "revision", "precision"}
UNSCORED_KEYS |= {"train", "jitter", "flip", "pretrained", "columns", "space_version"}
# The digest of the images shows the effect of the first four, and a resume keeps the last.
UNSCORED_KEYS |= {"layout", "test_layout", "label_column", "label_file", "pixel_range"}


@contextmanager
def comparable_scores(
    job: Job, run: Path, resumed: ResumePoint | None, setups: Mapping[str, Any] | None = None
) -> Iterator[None]:
    """Record what a run's scores depend on, and set its best weights aside if that has changed.

    After an edit of code, or with tasks that are already built in `setups`, weights stay if they
    still get their score. If the job is then refused, the run gets its record and its weights back.
    """
    stored = earlier = _with_current_references(read_scoring(run), job)
    if resumed and not stored:  # Without a record, only the checkpoint's settings are known.
        meta: Any = read_meta(resumed.checkpoint_folder)[1]
        with suppress(JobError):
            earlier = _inputs_by_task(parse_job({**meta.get("job", {}), "root": job.root}))
            # Those settings may not pin the teacher.
            earlier.get("inputs", {}).pop("the teacher's revision", None)
    scoring = _inputs_by_task(job)
    since_s = stored.get("since_s", 0.0)
    kept = {}
    for key, now in scoring.items():
        task = key.removeprefix("inputs")
        best = run / best_file(task)
        before = earlier.get(key, {})
        changed = [name for name in now if before.get(name, now[name]) != now[name]]
        verb = "have" if changed[1:] else "has"
        if before and not changed and (callers_functions(job) or UNNAMED in now):
            changed = [UNNAMED if UNNAMED in now else "the rewards or tools of the calling program"]
            verb = "may have"  # No file shows what they compute.
        setup = setups and setups[task or next(iter(setups))]
        is_here = job.agents.local != 0 and job.engine.kind == "local" and not job.can_be_split
        is_edit = is_here and all(
            name.startswith((FILE, "the setting `model`")) for name in changed
        )
        if not changed or ((setup or is_edit) and _can_stay(job, task, setup, best)):
            continue
        since_s = time.time()
        if best.exists():
            kept[best] = keep_as_earlier(best)
            print(
                f"{WARNING_PREFIX}T{' and '.join(changed)[1:]} {verb} changed, so the best weights "
                f"are chosen anew. The earlier ones are kept in {kept[best]}.",
                file=sys.stderr,
            )
    if scoring:
        _write(run, {**earlier, **scoring, "since_s": since_s})
    try:
        yield
    except RunRefused:
        if scoring and not any(best.exists() for best in kept):
            for best, path in kept.items():
                path.rename(best)
                print(f"The run has not started, so {best} is restored.", file=sys.stderr)
            _write(run, earlier)
        raise


def changed_inputs(job: Job, run: Path) -> list[str]:
    """Name what a job would score differently than a run did, as far as the run has recorded it."""
    before = read_scoring(run).get("inputs", {})
    now = _inputs_by_task(job).get("inputs", {})
    return [name for name in now if before.get(name, now[name]) != now[name]]


def _with_current_references(scoring: dict[str, Any], job: Job) -> dict[str, Any]:
    """Replace each digest that differs from the job's only by the spelling of a reference."""
    current = {}
    for ref in _references(job.task):
        for call in former_references(ref.call):
            current[_digest((call, ref.kwargs))] = _digest((ref.call, ref.kwargs))
    migrated = dict(scoring)
    for key, inputs in scoring.items():
        if isinstance(inputs, dict):
            migrated[key] = {name: current.get(str(each), each) for name, each in inputs.items()}
    return migrated


def _references(value: object) -> Iterator[CallableRef]:
    if isinstance(value, CallableRef):
        yield value
    elif isinstance(value, JobSection | dict):
        for inner in dict(value).values():
            yield from _references(inner)


def _can_stay(job: Job, name: str, setup: Any, best: Path) -> bool:
    from safetensors.torch import load_file
    from torch.nn.parameter import is_lazy

    from coterie.machine.compute.torch_device import best_device, fork_random_state
    from coterie.tasks.building.kinds import from_spec
    from coterie.tasks.collecting import score_model
    from coterie.tasks.kept_environments import close_environments
    from coterie.tasks.reinforcement.base import ReinforcementTask
    from coterie.training.policy_evaluator import NUM_EPISODES, repeat_evaluation
    from coterie.training.random_state import initial_seed

    with suppress(Exception), fork_random_state():  # Training reports errors of the user's code.
        if score := read_score(best):
            spec = job.named_tasks[name]
            with initial_seed(job.seed):
                task = setup.task if setup else from_spec(job.name, spec, job.root)
            with initial_seed(job.seed):
                model = task.build().to(setup.device if setup else best_device())
            weights = load_file(best)
            if any(
                p.shape != weights.get(n, p).shape
                for n, p in model.named_parameters()
                if not is_lazy(p)
            ):
                return True  # The checkpoint does not fit either, so the resume will be refused.
            model.load_state_dict(weights)
            if isinstance(task, ReinforcementTask) and NUM_EPISODES in score.metrics:
                value = repeat_evaluation(task, model, score.metrics)[score.metric]
                close_environments(task)
                return math.isclose(value, score.value, rel_tol=1e-3)
            untils = [{}, {score.metric: -math.inf}]  # A return may have been confirmed.
            values = (score_model(task, model, until)[score.metric] for until in untils)
            return any(math.isclose(value, score.value, rel_tol=1e-3) for value in values)
    return False


def _inputs_by_task(job: Job) -> dict[str, Any]:
    if isinstance(job.task, LanguageModelSpec):
        return {"inputs": score_inputs(job.task, Path(job.root))}
    tasks = job.named_tasks
    return {f"inputs{name}": _digests(dict(_settings(tasks[name], "", job))) for name in tasks}


def _settings(value: Any, key: str, job: Job) -> Iterator[tuple[str, Any]]:
    """Yield the settings, code and data on which the score of a task depends, with their names."""
    if isinstance(value, CallableRef):
        arguments = value.kwargs
        if value.call in ALGORITHMS.values():  # Their other hyperparameters only affect training.
            arguments = {"": arguments.get("max_test_steps")}
            arguments |= {k: v for k, v in value.kwargs.items() if k in ACTING_KEYS}
        yield f"the setting `{key}`", (value.call, arguments)
        yield from ((f"{FILE} {n}", d) for n, d in _code(value.call, Path(job.root)).items())
        if value.call.startswith(f"{THIS_PROCESS}:"):
            yield UNNAMED, None
        if key.endswith("test"):  # Its function may split the data at random.
            yield "the seed", job.seed
    elif isinstance(value, JobSection | dict):
        skipped = set(UNSCORED_KEYS if isinstance(value, JobSection) else ())
        skipped -= {"train"} if isinstance(value, PrototypesSpec) else set()
        if isinstance(value, TaskSection) and value.data_paths:
            skipped.add("test")  # The same data may have moved.
            keys = dict(value)
            if keys.get("group_by") is None:  # The run stays comparable to those without this key.
                skipped.add("group_by")
            if isinstance(value, ImagesSpec) and value.encoding is None:
                skipped.add("encoding")
            with suppress(JobError, OSError):  # The run reports files that cannot be read.
                data = DataSource.of(keys.get("test") or keys["train"], job.root)
                if isinstance(value, DetectionSpec):
                    data = DataSource.of(value.test_annotations or value.annotations, data.path)
                yield TEST_DATA, _content(data, value)
        for name in sorted(dict(value).keys() - skipped):
            yield from _settings(dict(value)[name], f"{key}.{name}".lstrip("."), job)
    else:
        yield f"the setting `{key}`", value


def _content(data: DataSource, spec: TaskSection) -> object:
    if not data.is_image_folder():
        return data.digest()
    from coterie.data.samples.image_sets import describe_files  # It imports torch.

    return describe_files(data.path, spec, is_test=True)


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
        inputs[VALIDATION_DATA] = files, split, options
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
    return _digests(inputs)


def _digests(inputs: Mapping[str, Any]) -> dict[str, str]:
    return {name: _digest(each) for name, each in inputs.items()}


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()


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
