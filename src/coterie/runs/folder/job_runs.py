"""Finds the run that belongs to a job, since several jobs may have the same name."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from coterie.config.job import Job, is_job_of_run, load_job
from coterie.config.run_names import script_run_name
from coterie.config.yaml_io import read_mapping
from coterie.errors import JobError
from coterie.migrations.jobs import without_changed_defaults

# These keys decide what is learned, whereas the others decide where and for how long.
TRAINING_KEYS = ("task", "optimizer", "scheduler", "seed", "batch", "privacy", "script.args")
FINETUNE_KEYS = (
    *("task.model", "task.adapter", "task.lora", "optimizer", "seed"),
    *("task.train", "task.validation", "task.columns", "task.keep"),
    *("task.pretrained", "task.text", "task.label", "task.test", "task.holdout"),
    *("task.annotations", "task.test_annotations"),
    *("task.grpo.rewards", "task.distillation.teacher", "task.distillation.teacher_adapter"),
)
COPIED_KEYS = (*TRAINING_KEYS, "root", "script.path", "federation", "knowledge")
# A run fills these in.
PINNED_KEYS = re.compile(
    r"[._]revision\.$|\.(template_date|(space|data|model|balance|split)_version)\.$"
    r"|^task\.(lora\.(targets|tokens)|longest_tokens)\."
)
ALL_KEYS = (*TRAINING_KEYS, "until", "strategy", "federation", "knowledge")


@dataclass(frozen=True)
class JobRuns:
    """The runs of a job that was read from a file or a script."""

    job: Job
    file: Path
    runs: Path
    is_generated: bool = False  # `finetune` writes another file for each change of an option.

    def resume_path(self, resume: bool, resume_from: Path | None) -> Path | None:
        """Return the path that `--resume` or `--resume-from` names, or None for a new run."""
        if resume and resume_from is not None:
            raise JobError("--resume cannot be combined with --resume-from. Use one of them.")
        return self.to_resume() if resume else resume_from

    def to_resume(self) -> Path:
        """Return the job's run, or raise JobError if it has none."""
        if found := self._own_run() or self._equivalent_run():
            return found
        if self._stored:
            raise JobError(
                f"{self.file} has no run to resume, and {[*self._stored][-1]} belongs "
                "to another job. Omit --resume to start a new run, or choose a run folder with "
                "--resume-from."
            )
        raise JobError(
            f"There is no run named {self.job.name} in {self.runs} to resume. Omit --resume to "
            "start a new run, or pass a run folder with --resume-from."
        )

    def to_continue(self) -> Path | None:
        """Return `runs/NAME`, or the job's own run if another job has taken that folder."""
        folder = self.runs / self.job.name
        is_usable = not self._is_in_run and self._is_own(self._stored.get(folder))
        return folder if is_usable else self._own_run()

    def changes_since(self, folder: Path) -> list[str]:
        """Return the keys and the script in which the job's training differs from a run's."""
        stored = _read_job(folder / "job.yaml")
        if stored is None or self.is_generated:
            return []
        values = _flatten(self.job.model_dump(by_alias=True))
        unset = tuple(key for key, value in values.items() if value in (None, "auto"))
        if self.job.script:
            changes = [key for key in ("script.args", "seed") if _distance(stored, self.job, [key])]
        else:  # A run fills in some of the values that its job leaves open.
            different = _differences(stored, self.job, TRAINING_KEYS)
            changes = [key.rstrip(".") for key in different if not key.startswith(unset)]
        if stored.script and (script := self.job.script):
            path = Path(self.job.root, script.path)
            if path.is_file() and script.from_path(path, ()).digest != stored.script.digest:
                changes.append(script.path)
        return changes

    def recorded(self, resumed: Path | None, is_named: bool = False) -> Job:
        """Return the job with the files by which its run will be found.

        A command need not repeat the --name of the run that it resumes. `is_named` says whether a
        generated job has got its name from the user.
        """
        job = self._with_files(resumed)
        if resumed is None or is_named or not self._takes_name_of(resumed):
            return job
        return job.model_copy(update={"name": name_of_run(resumed) or job.name})

    def _takes_name_of(self, resumed: Path) -> bool:
        if self.is_generated:
            return True
        if self.file.suffix == ".py":
            return self.job.name == script_run_name(self.file.stem)
        before = job_of_run(resumed)
        own = _read_job(self.file)
        is_same_file = before is not None and self._name in before.job_files
        return is_same_file and own is not None and own.name == self.job.name

    def _with_files(self, resumed: Path | None) -> Job:
        before = _read_job(resumed / "job.yaml") if resumed else None
        files = before.job_files if before else []
        if before and not files:  # A run that did not start from a job file names none.
            others = (JobRuns(job, path, self.runs) for path, job in self._namesakes.items())
            files = [each._name for each in others if each._is_own(before) and not each._is_in_run]
        if self._is_in_run:
            return self.job.model_copy(update={"job_files": files}) if before else self.job
        return self.job.model_copy(update={"job_files": [*dict.fromkeys([*files, self._name])]})

    @cached_property
    def _name(self) -> str:
        # The file may be a link whose target changes, as in a Kubernetes ConfigMap.
        path = self.file.parent.resolve() / self.file.name
        with suppress(ValueError):  # Windows has no relative path to another drive.
            path = Path(os.path.relpath(path, self.runs.resolve()))
        return path.as_posix()

    @property
    def _is_in_run(self) -> bool:
        return is_job_of_run(self.file)

    @cached_property
    def _stored(self) -> dict[Path, Job | None]:
        """The jobs of the folders NAME, NAME-2 and so on, in this order."""
        numbered = re.compile(rf"{re.escape(self.job.name)}(?:-(\d+))?")
        found = sorted(
            (int(match[1] or 0), folder)
            for folder in self.runs.glob(f"{self.job.name}*")
            if (match := numbered.fullmatch(folder.name)) and folder.is_dir()
        )
        return {folder: _owner(folder) for _, folder in found}

    def _own_run(self) -> Path | None:
        """Return the newest of the job's runs whose settings are closest to it."""
        if self._is_in_run:
            return self.file.parent

        def rank(folder: Path) -> tuple[bool, int, bool]:
            stored = self._stored[folder]
            distance = _distance(stored, self.job, TRAINING_KEYS) if stored else 0
            return stored is None, distance, not (folder / "checkpoints").exists()

        own = {folder: job for folder, job in self._stored.items() if self._is_own(job)}
        named = [f for f, job in own.items() if job and self._name in job.job_files]
        saved = [folder for folder in named if (folder / "checkpoints").exists()]
        return min(reversed(named if saved else [*own]), key=rank, default=None)

    def _equivalent_run(self) -> Path | None:
        """Return the newest run that trains the same, for a copied job that has none of its own."""
        # `finetune` may change the learning rate, and need not repeat --lr.
        keys = [*{*FINETUNE_KEYS} - {"optimizer"}] if self.is_generated else COPIED_KEYS
        for folder, stored in reversed(self._stored.items()):
            if stored and stored.name == self.job.name and not _distance(stored, self.job, keys):
                return folder
        return None

    def _is_own(self, stored: Job | None) -> bool:
        if stored is None:
            return True
        if stored.name != self.job.name or (stored.script is None) != (self.job.script is None):
            return False
        if self.is_generated:
            return not _distance(stored, self.job, FINETUNE_KEYS)
        if self._name in stored.job_files:
            return True
        if files := [path for name in stored.job_files if (path := self.runs / name).is_file()]:
            return any(map(self.file.samefile, files))
        # The run names no file that still exists, so it belongs to the most similar one.
        distances = {
            path: _distance(stored, job, ALL_KEYS) for path, job in self._namesakes.items()
        }
        own = distances.get(self.file, _distance(stored, self.job, ALL_KEYS))
        return all(own <= distance for distance in distances.values())

    @cached_property
    def _namesakes(self) -> dict[Path, Job]:
        """The job files with the same `name` in the folder of this one."""
        found = {}
        for path in self.file.parent.glob("*.y*ml"):
            with suppress(JobError):
                if read_mapping(path, "job").get("name") == self.job.name:
                    found[path] = load_job(path)
        return found


def name_of_run(resumed: Path) -> str:
    """Return the name of the job that has written a run or a checkpoint, or "" if it is unknown."""
    job = job_of_run(resumed)
    return job.name if job else ""


def job_of_run(resumed: Path) -> Job | None:
    """Return the job that has written a run or a checkpoint, if it is known."""
    parent = resumed.absolute().parent
    return _read_job((parent.parent if parent.name == "checkpoints" else resumed) / "job.yaml")


def _owner(folder: Path) -> Job | None:
    """Return a run's job, or None if the user has renamed its folder to give it to another job."""
    job = _read_job(folder / "job.yaml")
    return job if job and re.fullmatch(rf"{re.escape(job.name)}(-\d+)?", folder.name) else None


def _read_job(path: Path) -> Job | None:
    with suppress(JobError):
        return load_job(path)
    return None


def _distance(first: Job, second: Job, keys: Sequence[str]) -> int:
    """Count the values below these dotted keys in which two jobs differ."""
    return len(_differences(first, second, keys))


def _differences(first: Job, second: Job, keys: Sequence[str]) -> list[str]:
    return [f"{key}." for key in changed_values(first, second, keys)]


def changed_values(first: Job, second: Job, keys: Sequence[str]) -> dict[str, list[Any]]:
    """Return both values of each key below these dotted keys in which two jobs differ."""
    dumps = (job.model_dump(by_alias=True) for job in (first, second))
    ours, theirs = (_flatten(without_changed_defaults(values)) for values in dumps)
    starts = tuple(f"{key}." for key in keys)
    compared = (k for k in ours | theirs if k.startswith(starts) and not PINNED_KEYS.search(k))
    values = {key.removesuffix("."): [ours.get(key), theirs.get(key)] for key in compared}
    return {key: pair for key, pair in values.items() if pair[0] != pair[1]}


def _flatten(value: Any, prefix: str = "") -> dict[str, Any]:
    if not isinstance(value, Mapping | list):
        return {prefix: value}
    items = value.items() if isinstance(value, Mapping) else enumerate(value)
    return {k: v for key, item in items for k, v in _flatten(item, f"{prefix}{key}.").items()}
