"""Finds a model's source: a run, one of its tasks, a weights file, or a Hugging Face model."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from coterie.config.hub_specs import HubSpec
from coterie.config.job import Job, load_run_job
from coterie.config.task_specs import AnySpec, SeparateSpec
from coterie.config.user_code import called_names
from coterie.data.pretrained.base_files import base_name, check_base_files, with_stored_base
from coterie.data.pretrained.gguf_files import ask_for_file, is_gguf, model_name, repository_files
from coterie.data.pretrained.hub.failures import DownloadError
from coterie.data.pretrained.model_cache import NAME_FILE
from coterie.data.pretrained.model_files import ADAPTER_FILE, CONFIG_FILE, download, is_hub_name
from coterie.errors import JobError
from coterie.runs.checkpoints.best_weights import best_file
from coterie.runs.checkpoints.outperformed import base_model_remedy, outperformed_step
from coterie.runs.checkpoints.stored_weights import BEST, StoredWeights, find_weights
from coterie.runs.checkpoints.stored_weights import newest_version as newest_run_version
from coterie.runs.folder.delivery import NOT_REPRODUCED, is_marked
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER, find_run, is_run
from coterie.runs.folder.newest_run import names_run, take_newest_run
from coterie.runs.signature import Signature, read_signature
from coterie.serving.serving_log import is_serving_log

WEIGHTS_SUFFIX = ".safetensors"


@dataclass(frozen=True)
class Source:
    """Weights on disk, and what is known about their model."""

    path: Path  # a run folder, a weights file, or the folder of a Hugging Face model or adapter
    name: str
    job: Job | None = None
    learner: str = ""  # set for one of several separate tasks
    task: str = ""

    @classmethod
    def find(cls, source: str | Path, runs: str | Path = DEFAULT_RUNS_FOLDER) -> Source:
        """Find a source by path, run name or Hub name. `RUN/TASK` names one of several tasks.

        A GGUF file is converted into a model folder in the cache, which then is the source.

        Raises:
            JobError: If there is no such source.
        """
        path = Path(source)
        if path.is_file() and path.suffix == WEIGHTS_SUFFIX:
            return cls(path, path.stem)
        if is_gguf(source) and (path.is_file() or not is_run(str(source), Path(runs))):
            from coterie.llm.gguf.cache import converted_folder

            return cls(converted_folder(source), model_name(source))
        suffixes = {each.suffix.lower() for each in path.glob("*")}
        has_only_gguf = ".gguf" in suffixes and WEIGHTS_SUFFIX not in suffixes
        if has_only_gguf and not is_run(str(source), Path(runs)):
            ask_for_file(path, (each.name for each in path.iterdir()))
        if (folder := cls(path, path.resolve().name)).is_huggingface:
            return folder
        run, _, task = str(source).rpartition("/")
        if run and names_run(run, Path(runs)) and not is_run(str(source), Path(runs)):
            return cls._of_name(run, Path(runs), task)
        is_local = run in (Path(runs).name, DEFAULT_RUNS_FOLDER.name) or Path(runs, run).exists()
        if is_hub_name(str(source)) and not is_local:
            return cls._of_hub(str(source))
        return cls._of_name(str(source), Path(runs), "")

    @classmethod
    def _of_name(cls, run: str, runs: Path, learner: str) -> Source:
        if folder := take_newest_run(run, runs):  # Clients and output files keep the job's name.
            return cls._of_run(folder, learner, run)
        return cls._of_run(find_run(run, runs, lambda each: not is_serving_log(each)), learner)

    @classmethod
    def _of_hub(cls, name: str) -> Source:
        try:
            found = cls(download(name), name.rpartition("/")[2])
        except DownloadError:
            raise
        except JobError as error:
            raise JobError(f"{name!r} is neither a run folder nor a run's name. {error}") from error
        if not any(found.path.rglob(f"*{WEIGHTS_SUFFIX}")):
            ask_for_file(name, repository_files(name))
        if not found.is_huggingface:
            raise JobError(f"{name} has no {CONFIG_FILE}. Name a model for transformers.")
        return found

    @classmethod
    def _of_run(cls, folder: Path, learner: str, name: str = "") -> Source:
        if is_serving_log(folder):
            raise JobError(
                f"{folder} is the log of a server, and has no weights. Name the run that was "
                "served."
            )
        job = load_run_job(folder) if (folder / "job.yaml").is_file() else None
        name = name or folder.resolve().name
        spec = job.task if job is not None else None
        students: Mapping[str, str] = spec.students if isinstance(spec, SeparateSpec) else {}
        if learner not in students and not (not learner and len(students) < 2):
            if not students:
                raise JobError(f"{name} has a single task. Name the run without /{learner}.")
            problem = f"has no task {learner}" if learner else "has several tasks"
            raise JobError(
                f"{name} {problem}. Choose one of {', '.join(students)}, as in "
                f"{name}/{next(iter(students))}."
            )
        learner = learner or next(iter(students), "")
        full_name = f"{name}-{learner}" if learner else name
        return cls(folder, full_name, job, learner, students.get(learner, ""))

    @property
    def is_forecast(self) -> bool:
        """Whether the model predicts the rows that follow its input."""
        return getattr(self.spec, "forecast", None) is not None

    @property
    def is_run(self) -> bool:
        """Whether it is the folder of a run."""
        return self.path.is_dir() and not self.is_huggingface

    @property
    def is_huggingface(self) -> bool:
        """Whether it is a folder that `save_pretrained` wrote."""
        return any((self.path / name).is_file() for name in (CONFIG_FILE, ADAPTER_FILE))

    @property
    def has_own_processor(self) -> bool:
        """Whether the model reads its inputs as its Hugging Face library does."""
        return self.is_huggingface or isinstance(self.spec, HubSpec)

    @property
    def is_adapter(self) -> bool:
        """Whether it is a folder with a PEFT adapter but without its base model."""
        return self.is_huggingface and not (self.path / CONFIG_FILE).is_file()

    @property
    def named_spec(self) -> AnySpec | None:
        """The job's task specification, or None for a script or a source without a job."""
        spec = self.job.task if self.job is not None else None
        return spec.tasks[self.task] if isinstance(spec, SeparateSpec) else spec

    @property
    def spec(self) -> AnySpec | None:
        """The task specification, whose `pretrained` names the files that the run has stored."""
        return with_stored_base(self.named_spec, self.path)

    @property
    def job_for_agents(self) -> Job | None:
        """The job from which agents build the trained model, with the run's stored files."""
        if self.job is None:
            return None
        return self.job.model_copy(update={"task": with_stored_base(self.job.task, self.path)})

    def check_delivered(self) -> None:
        """Raise JobError if the run has found that its job does not build the trained model."""
        if self.is_run and is_marked(self.path, self.learner):
            raise JobError(f"{self.path}: {NOT_REPRODUCED}")

    def check_base(self) -> None:
        """Raise JobError if the folder of the base model differs from the run's stored files."""
        if name := base_name(self.named_spec):
            check_base_files(self.named_spec, self.find_root((), [name]), self.path)

    @property
    def root(self) -> str:
        """The folder of the user's code, which differs from the job's if the run has moved."""
        if self.job is None:
            return str(Path.cwd())
        modules = {call.partition(":")[0] for call in called_names(self.job)}
        return self.find_root(modules, [self.job.script.path] if self.job.script else [])

    def find_root(self, modules: Collection[str], files: Collection[str] = ()) -> str:
        """Return the folder that holds one of these modules or files, or else the job's."""
        folders = [Path.cwd(), *([self.path.resolve().parents[1]] if self.is_run else [])]
        if self.job is not None:
            folders.insert(0, Path(self.job.root))
        names = [top for m in modules for top in (m.partition(".")[0], f"{m.partition('.')[0]}.py")]
        holding = (f for f in folders if any((f / name).exists() for name in [*names, *files]))
        return str(next(holding, next(f for f in folders if f.is_dir())))

    def signature(self) -> Signature | None:
        """Return the model signature that the run has stored."""
        return read_signature(self.path, self.task) if self.is_run else None

    @property
    def outperformed_step(self) -> str:
        """The step of the best trained weights if the base model is better, and otherwise ""."""
        return outperformed_step(self.path / best_file(self.task))

    def weights(self, step: str | int = BEST) -> StoredWeights:
        """Find the weights file of a step. The best ones must not be worse than the base model."""
        if step == BEST and (worse := self.outperformed_step):
            raise JobError(
                f"The base model is better than all weights of {self.path} on held-out data. "
                + base_model_remedy(worse)
            )
        if self.is_run:
            return find_weights(self.path, step, self.learner, self.task)
        return StoredWeights(self.path, self.newest_version())

    def newest_version(self, step: str | int = BEST) -> str:
        """Return the version that `weights` would find, without reading the weights."""
        if self.is_run:
            return newest_run_version(self.path, step, self.learner, self.task)
        files = (each for each in self.path.glob("*") if each.name != NAME_FILE)  # set by each use
        newest = max(path.stat().st_mtime for path in (self.path, *files))
        return str(int(newest))


def find_sources(sources: Iterable[str], runs: Path) -> list[Source]:
    """Find the sources of a server, or raise JobError if two of them have the same name."""
    found: dict[str, Source] = {}
    for source in (Source.find(each, runs) for each in sources):
        if (other := found.setdefault(source.name, source)) is not source:
            raise JobError(
                f"{other.path} and {source.path} would both be served as {source.name}. Remove "
                "one of them, or rename its folder."
            )
    return [*found.values()]
