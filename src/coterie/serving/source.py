"""Finds what is to be used: a run, one of its tasks, a file of weights, or a model's folder."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from coterie.config.job import Job, load_job
from coterie.config.task_specs import AnySpec, SeparateSpec
from coterie.config.user_code import called_names
from coterie.errors import JobError
from coterie.runs.find_run import DEFAULT_RUNS_FOLDER, find_run, is_run
from coterie.runs.signature import Signature, read_signature
from coterie.runs.stored_weights import BEST, StoredWeights, find_weights
from coterie.runs.stored_weights import newest_version as newest_run_version
from coterie.serving.serving_log import is_serving_log

WEIGHTS_SUFFIX = ".safetensors"
HUGGINGFACE_FILE = "config.json"


@dataclass(frozen=True)
class Source:
    """Weights on disk, and what is known of their model."""

    path: Path  # a run's folder, a file of weights, or a folder of Hugging Face
    name: str
    job: Job | None = None
    learner: str = ""  # of one of several separate tasks
    task: str = ""

    @classmethod
    def find(cls, source: str | Path, runs: str | Path = DEFAULT_RUNS_FOLDER) -> Source:
        """The source at a path, or the run of a name; RUN/TASK is one of several separate tasks.

        Raises JobError if there is none.
        """
        path = Path(source)
        if path.is_file() and path.suffix == WEIGHTS_SUFFIX:
            return cls(path, path.stem)
        if (path / HUGGINGFACE_FILE).is_file():
            return cls(path, path.resolve().name)
        run, _, task = str(source).rpartition("/")
        if run and is_run(run, Path(runs)) and not is_run(str(source), Path(runs)):
            return cls._of_run(find_run(run, Path(runs)), task)
        return cls._of_run(find_run(str(source), Path(runs), lambda f: not is_serving_log(f)), "")

    @classmethod
    def _of_run(cls, folder: Path, learner: str) -> Source:
        if is_serving_log(folder):
            raise JobError(
                f"expected a run with weights, found the log of a server in {folder}; name the run "
                "that was served"
            )
        job_file = folder / "job.yaml"
        job = load_job(job_file) if job_file.is_file() else None
        name = folder.resolve().name
        spec = job.task if job is not None else None
        students: Mapping[str, str] = spec.students if isinstance(spec, SeparateSpec) else {}
        if learner not in students and not (not learner and len(students) < 2):
            raise JobError(
                f"expected one of the tasks of {name}, as {name}/{next(iter(students), 'TASK')}, "
                f"found {learner or 'none'}; it has {', '.join(students) or 'a single one'}"
            )
        learner = learner or next(iter(students), "")
        full_name = f"{name}-{learner}" if learner else name
        return cls(folder, full_name, job, learner, students.get(learner, ""))

    @property
    def is_run(self) -> bool:
        """Whether it is the folder of a run."""
        return self.path.is_dir() and not self.is_huggingface

    @property
    def is_huggingface(self) -> bool:
        """Whether it is a folder that `save_pretrained` wrote."""
        return (self.path / HUGGINGFACE_FILE).is_file()

    @property
    def spec(self) -> AnySpec | None:
        """What the job says of the task; None for a script, or without a job."""
        spec = self.job.task if self.job is not None else None
        return spec.tasks[self.task] if isinstance(spec, SeparateSpec) else spec

    @property
    def root(self) -> str:
        """The folder of the user's code: that of the job, or another if the run has moved."""
        if self.job is None:
            return str(Path.cwd())
        modules = {call.partition(":")[0] for call in called_names(self.job)}
        return self.find_root(modules, [self.job.script.path] if self.job.script else [])

    def find_root(self, modules: Collection[str], files: Collection[str] = ()) -> str:
        """The folder that holds one of these modules or files; that of the job if none does."""
        folders = [Path.cwd(), *([self.path.resolve().parents[1]] if self.is_run else [])]
        if self.job is not None:
            folders.insert(0, Path(self.job.root))
        names = [top for m in modules for top in (m.partition(".")[0], f"{m.partition('.')[0]}.py")]
        holding = (f for f in folders if any((f / name).exists() for name in [*names, *files]))
        return str(next(holding, next(f for f in folders if f.is_dir())))

    def signature(self) -> Signature | None:
        """What the run has kept of its model's inputs."""
        return read_signature(self.path, self.task) if self.is_run else None

    def weights(self, step: str | int = BEST) -> StoredWeights:
        """The file of weights to load."""
        if self.is_run:
            return find_weights(self.path, step, self.learner, self.task)
        return StoredWeights(self.path, self.newest_version())

    def newest_version(self, step: str | int = BEST) -> str:
        """The version that `weights` would return now; cheap."""
        if self.is_run:
            return newest_run_version(self.path, step, self.learner, self.task)
        newest = max(
            (p for p in [self.path, *self.path.glob("*")]), key=lambda p: p.stat().st_mtime
        )
        return str(int(newest.stat().st_mtime))
