"""The terms of a federation: what a guest trains, which of its code runs, and what it sends."""

from __future__ import annotations

import hashlib
import json
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel, Field, ValidationError

from coterie.cluster.transport.control.keys import write_secret
from coterie.cluster.transport.control.message_base import Count, WireMessage
from coterie.config.federation import stand_in_data
from coterie.config.job import Job, parse_job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.config.user_code import called_names
from coterie.errors import JobError, JoinError
from coterie.migrations.federations import migrate_terms_job
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_text import printable
from coterie.runs.signature import Shape, Signature
from coterie.types import BYTES_PER_VALUE

if TYPE_CHECKING:
    from coterie.federation.shared_values import SharedLayout

CAPPED_LOSS = "capped_loss"
_JOB_KEYS = {"name", "task", "optimizer", "batch", "seed", "deterministic", "privacy", "strategy"}
_OWNER_KEYS = {
    *("train", "test", "anomalies", "encoding"),
    *("split", "split_column", "split_date_order"),
}
_OWNER_CHAT_KEYS = {"validation", "columns", "keep", "ignore", "adapter", "adapter_revision"}
_FEDERATION_KEYS = {
    *("algorithm", "local_epochs", "local_steps", "proximal_mu", "personal"),
    *("evaluate_every", "share_scores", "label", "masked_norm"),
    *("download", "scored_by", "split"),
}


class Target(WireMessage):
    """The type and shape of a sample's label."""

    is_integer: bool
    shape: Shape


class Terms(WireMessage):
    """Everything that a guest is told. It excludes the owner's data and paths, and other guests."""

    job: dict[str, Any]
    cohort_size: Count
    num_rounds: Count | None
    code: dict[str, str] = Field(default_factory=dict)  # digests of the files that a guest needs
    signature: Signature = Signature()
    target: Target | None = None  # None without labels
    layout: str = ""
    num_values: Count = 0
    frozen: dict[str, tuple[float, float, float]] = Field(default_factory=dict)  # fingerprints
    budget_id: str = Field(default="", max_length=32)  # identifies a run across keys and names
    lineage_id: str = Field(default="", max_length=32)  # shared with the runs that start from it

    @classmethod
    def of(cls, job: Job) -> Terms:
        """Return the part of the terms that follows from the job file alone."""
        assert job.federation is not None
        data = job.model_dump(by_alias=True, mode="json", include=_JOB_KEYS)
        data["task"] = _for_guests(data["task"])
        data["federation"] = job.federation.model_dump(mode="json", include=_FEDERATION_KEYS)
        if job.strategy == "auto":
            del data["strategy"]
        rounds = math.ceil(job.until["rounds"]) if "rounds" in job.until else None
        return cls(job=data, cohort_size=job.federation.cohort_size, num_rounds=rounds)

    @property
    def digest(self) -> str:
        """A hash of everything that needs new consent, which more guests or rounds do not."""
        text = self.model_dump_json(
            exclude={"cohort_size", "num_rounds", "budget_id", "lineage_id"}
        )
        # The order of keys has no meaning, and may differ in the terms that a guest has stored.
        return hashlib.sha256(json.dumps(json.loads(text), sort_keys=True).encode()).hexdigest()

    def to_bytes(self) -> bytes:
        """Serialise the terms as JSON."""
        return self.model_dump_json().encode()

    def job_at(self, root: str) -> Job:
        """Return the job for a guest's machine. The model's name stands in for the datasets."""
        try:
            data = {key: value for key, value in self.job.items() if key in _JOB_KEYS}
            model = data["task"]["model"]
            data["task"] = _for_guests(data["task"]) | stand_in_data(data["task"], model)
            settings = {key: self.job["federation"][key] for key in _FEDERATION_KEYS}
        except (KeyError, TypeError) as error:
            raise JoinError(
                f"The federation's terms are incomplete: {error}. Do not join it."
            ) from None
        data["federation"] = {**settings, "guests": self.cohort_size}
        data["until"] = {"rounds": self.num_rounds} if self.num_rounds else {"minutes": 1}
        return parse_job({**data, "root": root}, "the federation's terms")


def _for_guests(task: dict[str, Any]) -> dict[str, Any]:
    """Remove the keys that concern the owner's files. They must not select a guest's records."""
    own = _OWNER_KEYS | _OWNER_CHAT_KEYS if task.get("kind") == "language_model" else _OWNER_KEYS
    return {key: value for key, value in task.items() if key not in own}


def shares_scores(job: Job) -> bool:
    """Return whether guests send their exact loss and metrics."""
    assert job.federation is not None
    return job.privacy is None and job.federation.share_scores is not False


def sent_scores(job: Job) -> tuple[str, ...]:
    """Return the names of the scores that guests send. With `privacy`, they include noise."""
    assert job.federation is not None
    assert job.task is not None
    if shares_scores(job):
        return (*job.task.scores, TEST_LOSS)
    is_asked = job.federation.scored_by == "guests" and job.federation.share_scores is not False
    if not (is_asked and job.privacy and job.privacy.protects_records):
        return ()
    has_classes = isinstance(job.task, TableSpec) and job.task.classes
    return (CAPPED_LOSS, "accuracy") if has_classes else (CAPPED_LOSS,)


def summed_norm(job: Job) -> float:
    """Return the norm at which guests clip their updates if only the sum is used."""
    assert job.federation is not None
    assert job.privacy is not None
    return job.privacy.clip if job.privacy.protects_guests else job.federation.masked_norm


def num_clipped(job: Job, layout: SharedLayout) -> int:
    """Return how many leading values of an update `summed_norm` limits. The rest are statistics."""
    assert job.privacy is not None
    return layout.size if job.privacy.protects_guests else layout.num_parameters


def describe_terms(terms: Terms, job: Job, name: str) -> list[str]:
    """Return the lines that a guest consents to.

    They are composed on the guest's machine from the settings that it enforces, not by the server.
    """
    assert job.federation is not None
    assert job.task is not None
    megabytes = terms.num_values * BYTES_PER_VALUE / 1e6
    size = f"{megabytes:.2g} MB" + " before compression" * (job.strategy != "auto")
    sent = [f"the change of {terms.num_values:,} values of the model ({size}) in each round"]
    if job.privacy is None or not job.privacy.hides_updates:
        sent.append("the number of your samples")
    if shares_scores(job):
        scores = ", ".join([*job.task.scores, "loss"])
        sent.append(f"the training loss, and on your held-out samples: {scores}")
    elif names := sent_scores(job):
        sent.append(f"at the end, with noise and within the budget: held-out {', '.join(names)}")
    if job.federation.scored_by == "guests" and sent_scores(job):
        sent.append("the size of your held-out data, and the scores of a trivial baseline on it")
        if isinstance(job.task, TableSpec) and shares_scores(job):
            facts = (
                "size and recall of each class" if job.task.classes else "label's mean and variance"
            )
            sent.append(f"in your held-out rows, the {facts}")
    unprotected = ["none: the owner can infer things about your samples from the updates"]
    sections = {
        "Model": [job.task.model] if isinstance(job.task, LanguageModelSpec) else [],
        "Runs here": [", ".join(called_names(job))],
        "Reads": [", ".join(terms.signature.columns)] * bool(terms.signature.columns),
        "Leaves": sent,
        "Stays": [", ".join(["your samples", *job.federation.personal])],
        "Privacy": job.privacy.describe() if job.privacy else unprotected,
    }
    planned = f", for {terms.num_rounds:,} rounds as planned now" if terms.num_rounds else ""
    lines = [f"The federation {job.name} invites you as {name}{planned}."]
    for heading, texts in sections.items():
        lines += [f"  {heading * (not n):<10} {text}" for n, text in enumerate(texts)]
    return [*map(printable, lines), "You can leave at any time with Ctrl-C, and keep the model."]


TERMS_FILE = "terms.json"


class AgreedTerms(BaseModel, frozen=True):
    """The federation that an edge agent has joined, its guest name, and the terms."""

    run_id: str
    name: str
    terms: Terms

    @classmethod
    def read(cls, folder: Path, run_id: str) -> AgreedTerms | None:
        """Return the terms in a folder, or None if the folder is new.

        Raises JobError if the folder belongs to another run or federation.
        """
        try:
            agreed = cls.model_validate_json((folder / TERMS_FILE).read_bytes())
        except FileNotFoundError:
            if any((folder / name).exists() for name in (EVENTS_FILE, "job.yaml", "checkpoints")):
                raise _refusal(folder, "it holds another run or job") from None
            return None
        except OSError as error:
            raise _refusal(folder, error.strerror) from None
        except ValidationError:
            raise _refusal(folder, f"its {TERMS_FILE} is damaged") from None
        if agreed.run_id != run_id:
            raise _refusal(folder, "it belongs to a federation with other keys")
        terms = agreed.terms.model_copy(update={"job": migrate_terms_job(agreed.terms.job)})
        return agreed.model_copy(update={"terms": terms})

    def write(self, folder: Path) -> None:
        """Store the terms, or raise JobError if the guest, model or algorithm has changed."""
        if (earlier := self.read(folder, self.run_id)) and earlier._subject() != self._subject():
            raise _refusal(folder, "it belongs to another guest, model or algorithm")
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            if earlier != self:
                write_secret(folder / TERMS_FILE, self.model_dump_json())
        except OSError as error:
            raise _refusal(folder, error.strerror) from None

    def _subject(self) -> tuple[str, str, str]:
        return self.name, self.terms.layout, self.terms.job["federation"]["algorithm"]


def _refusal(folder: Path, reason: str | None) -> JobError:
    return JobError(
        f"Cannot use {folder} for this edge agent: {reason}. Name another folder with --edge."
    )
