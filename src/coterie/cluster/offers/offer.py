"""The one list of everything that a run or a server hands out to the machines that join it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from coterie.cluster.offers.models import ModelOffer
from coterie.config.data_paths import data_paths
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.user_code import check_shippable, read_sources
from coterie.runs.log.event_text import printable

MAX_LISTED_NAMES = 8  # in one line of the summary
TEMPORARY_SAMPLES = ", which they store privately and delete when the run ends"
KEPT_SAMPLES = ", which they store privately and keep after the run"


@dataclass(frozen=True)
class RunOffer:
    """What a joined machine can obtain. Each service takes what it sends from here."""

    state: str  # what every member needs in order to take part, in words
    code: Mapping[str, str] = field(default_factory=dict)  # Its digests are always sent.
    ships_code: bool = False
    models: ModelOffer = field(default_factory=ModelOffer)
    shares_samples: bool = False
    samples_on_disk: str = ""  # for how long they may stay on another machine's disk, in words
    backup_on: str | None = None
    backup_data: Mapping[str, list[str]] = field(default_factory=dict)  # by job key
    written_files: str = ""  # which of a script's files they may read, in words
    workspace: str = ""  # a script's code, inputs and variables, in words

    @classmethod
    def of(cls, job: Job) -> RunOffer:
        """Return the offer of a federation, or of a run whose agents hold whole models."""
        if job.federation is not None:
            return cls("the terms, and the weights that the guests train")
        settings = "the script's arguments" if job.script else "the job's settings"
        written = "checkpoints" if job.share_data is False else "files"
        return cls(
            state=f"{settings}, the weights and the training state",
            code=read_sources(job),
            ships_code=job.agents.ship,
            models=ModelOffer.of(job),
            shares_samples=bool(job.share_data) and (job.task is None or job.task.has_datasets),
            samples_on_disk=KEPT_SAMPLES if job.keep_samples else TEMPORARY_SAMPLES,
            backup_on=job.backup_on,
            backup_data=data_paths(job) if job.backup_on and job.share_data else {},
            written_files=written if job.script else "",
        )

    @classmethod
    def of_split_run(cls, job: Job) -> RunOffer:
        """Return the offer of a split model or of post-training, whose agents read no data."""
        state = "the job's settings, and the weights and the training state of their layers"
        models = _models_for_stages(job, needs_whole=job.backup_on is not None)
        return replace(
            cls.of(job), state=state, models=models, shares_samples=True, samples_on_disk=""
        )

    @classmethod
    def of_server(cls, job: Job | None, ships_code: bool, models: ModelOffer | None) -> RunOffer:
        """Return the offer of a server. Replicas need `models`, and stages need only layers."""
        state = "the job's settings, " * bool(job) + "the served weights and the clients' requests"
        if job is None:
            return cls(state, models=models or ModelOffer())
        return cls(state, read_sources(job), ships_code, models or _models_for_stages(job))

    @property
    def shipped_code(self) -> dict[str, str]:
        """The text of the files that are sent. Raises JobError if they are too large."""
        return check_shippable(self.code) if self.ships_code else {}

    def describe(self) -> list[str]:
        """Return one phrase for each kind of thing that is handed out."""
        return [printable(phrase) for phrase in self._phrases()]

    def _phrases(self) -> Iterator[str]:
        yield self.state
        if self.workspace:
            yield self.workspace
        elif self.ships_code and self.code:
            yield f"the code: {_listed(self.code)}"
        if models := self.models.known_names():
            yield f"the pretrained model{'s' * (len(models) > 1)} {_listed(models)}"
        if self.code and self.models.names:
            yield f"any {'other ' * bool(models)}pretrained model that the code names"
        if self.shares_samples:
            yield f"the samples of the data{self.samples_on_disk}"
        if self.written_files:
            yield f"the {self.written_files} that the script writes below the project folder"
        if self.backup_on is not None:
            names = dict.fromkeys(name for names in self.backup_data.values() for name in names)
            data = f", and the whole of {_listed(names)}" if names else ""
            yield f"under the name {self.backup_on}: the checkpoints and the event log{data}"


def offer_lines(phrases: Collection[str]) -> list[str]:
    """Return the summary of an offer for the screen."""
    return ["\n  ".join(["Machines that join can receive:", *phrases])] if phrases else []


def _models_for_stages(job: Job, needs_whole: bool = False) -> ModelOffer:
    """Stages get only their own layers of a language model, but a backup needs all of it."""
    if isinstance(job.task, LanguageModelSpec) and not needs_whole:
        return ModelOffer()
    return replace(ModelOffer.of(job), needed=())


def _listed(names: Collection[str]) -> str:
    num_more = len(names) - MAX_LISTED_NAMES
    return ", ".join([*names][:MAX_LISTED_NAMES]) + f" and {num_more} more" * (num_more > 0)
