"""The interface of experiment trackers, and its implementation for each of them."""

from __future__ import annotations

import os
import re
import secrets
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, count
from pathlib import Path, PurePosixPath
from typing import Any, Literal, Protocol

from coterie.monitor.settings import Settings

EXIT_CODES = {"finished": 0, "interrupted": 255, "failed": 1}
STEP = "global_step"  # W&B drops values whose own step goes back, as it does after a resume
STATUS = {"finished": "FINISHED", "interrupted": "KILLED", "failed": "FAILED"}
MAX_NAME_CHARS = 240
MAX_VALUE_CHARS = 6000
INVALID_CHARACTER = re.compile(r"[^\w./ -]")
ORIGINAL_TAG = "original."  # The prefix of tags with the original names of metrics.


Outcome = Literal["finished", "interrupted", "failed"]


@dataclass(frozen=True)
class TrackedRun:
    """What a tracker needs to open a run."""

    folder: Path
    settings: Settings
    known_id: str  # The run's earlier ID in this tracker, or empty for a new run.

    @property
    def project(self) -> str:
        """The job's name, which all of its runs share."""
        return str(self.settings.get("name", self.folder.name))


@dataclass(frozen=True)
class Row:
    """The values of one event."""

    step: int
    time_s: float  # Unix time
    values: Mapping[str, float]


class Tracker(Protocol):
    """One run in an experiment tracker. The constructor logs the run's settings."""

    run_id: str  # If this differs from `known_id`, the run is sent from its start.

    def log(self, rows: Sequence[Row]) -> None:
        """Append values to the run's curves."""

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        """Upload the weight files under the given names, and end the run."""


def artifact_name(run_id: str) -> str:
    """Return a valid artifact name for the weights of a run.

    >>> artifact_name("digits (copy)")
    'model-digits-copy-'
    """
    return re.sub(r"[^A-Za-z0-9_.-]+", "-", f"model-{run_id}")


class TensorBoard:
    """A run in TensorBoard, with its settings as hyperparameters."""

    def __init__(self, run: TrackedRun) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        is_known = run.known_id and any(run.folder.glob("events.out.tfevents.*"))
        self.run_id = run.known_id if is_known else secrets.token_hex(4)
        self._writer = EventFileWriter(str(run.folder))
        settings = hparams_pb(run.settings, trial_id=run.folder.name)
        self._writer.add_event(Event(summary=settings))

    def log(self, rows: Sequence[Row]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        for row in rows:
            event = Event(wall_time=row.time_s, step=row.step)
            for name, value in row.values.items():
                event.summary.value.add(tag=name, simple_value=value)
            self._writer.add_event(event)
        self._writer.flush()

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        """Close the file. The weights are already in the same folder."""
        self._writer.close()


class Trackio:
    """A run in Trackio. Trackio resumes runs by name, so each name gets a random suffix."""

    def __init__(self, run: TrackedRun) -> None:
        import trackio

        self.run_id = run.known_id or f"{run.folder.name}-{secrets.token_hex(3)}"
        project = os.environ.get("TRACKIO_PROJECT") or run.project
        self._run = trackio.init(project, name=self.run_id, config=run.settings, resume="allow")

    def log(self, rows: Sequence[Row]) -> None:
        for row in rows:
            self._run.log(dict(row.values), step=row.step)

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        import trackio

        if weights:
            artifact = trackio.Artifact(artifact_name(self.run_id), type="model")
            for name, path in weights.items():
                artifact.add_file(path, name=name)
            self._run.log_artifact(artifact)
        trackio.finish()


class WandB:
    """A run in Weights & Biases."""

    def __init__(self, run: TrackedRun) -> None:
        import wandb

        self.run_id = run.known_id or os.environ.get("WANDB_RUN_ID") or secrets.token_hex(6)
        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT") or run.project,
            name=os.environ.get("WANDB_NAME") or run.folder.name,
            id=self.run_id,
            resume="allow",
            config=run.settings,
            allow_val_change=True,
            # This process's output and code do not belong to the run.
            settings=wandb.Settings(console="off", disable_code=True),
        )
        self._run.define_metric("*", step_metric=STEP)

    def log(self, rows: Sequence[Row]) -> None:
        for row in rows:
            self._run.log({**row.values, STEP: row.step, "_timestamp": row.time_s})

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        import wandb

        if weights:
            artifact = wandb.Artifact(artifact_name(self.run_id), type="model")
            for name, path in weights.items():
                artifact.add_file(str(path), name=name)
            self._run.log_artifact(artifact)
        self._run.finish(EXIT_CODES[outcome])


class MLflow:
    """A run in MLflow. Parameters are immutable, so changed values become tags `resumed.KEY`."""

    def __init__(self, run: TrackedRun) -> None:
        import mlflow
        from mlflow.entities import Param, RunTag

        self._client = mlflow.MlflowClient()
        stored = self._find(run.known_id) or self._create(run)
        self.run_id: str = stored.info.run_id
        self._client.update_run(self.run_id, "RUNNING")
        keys = distinct_names(run.settings, {})
        now = {keys[key]: str(value)[:MAX_VALUE_CHARS] for key, value in run.settings.items()}
        first = stored.data.params
        tags = stored.data.tags
        self._metric_names: dict[str, str] = {
            name: key.removeprefix(ORIGINAL_TAG)
            for key, name in tags.items()
            if key.startswith(ORIGINAL_TAG)
        }
        self._client.log_batch(
            self.run_id,
            params=[Param(key, value) for key, value in now.items() if key not in first],
            tags=[
                RunTag(f"resumed.{key}", value)
                for key, value in now.items()
                if tags.get(f"resumed.{key}", first.get(key, value)) != value
            ],
        )

    def _find(self, run_id: str) -> Any:
        """Return the stored run, or None if it was deleted or is in another store."""
        from mlflow.exceptions import MlflowException

        try:
            stored = self._client.get_run(run_id) if run_id else None
        except MlflowException as error:
            if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                raise
            return None
        return stored if stored and stored.info.lifecycle_stage == "active" else None

    def _create(self, run: TrackedRun) -> Any:
        import mlflow

        name = os.environ.get("MLFLOW_EXPERIMENT_NAME") or run.project
        number = os.environ.get("MLFLOW_EXPERIMENT_ID") or mlflow.set_experiment(name).experiment_id
        return self._client.create_run(number, run_name=run.folder.name)

    def log(self, rows: Sequence[Row]) -> None:
        from mlflow.entities import Metric, RunTag

        new = distinct_names((name for row in rows for name in row.values), self._metric_names)
        self._metric_names |= new
        tags = [RunTag(ORIGINAL_TAG + valid, name) for name, valid in new.items() if valid != name]
        metrics = [
            Metric(self._metric_names[name], value, round(row.time_s * 1000), row.step)
            for row in rows
            for name, value in row.values.items()
        ]
        self._client.log_batch(self.run_id, metrics, tags=tags, synchronous=True)

    def finish(self, outcome: Outcome, weights: Mapping[str, Path]) -> None:
        """Upload the weights as artifacts under `model`, and end the run."""
        for name, path in weights.items():
            folder = PurePosixPath("model", name).parent
            self._client.log_artifact(self.run_id, str(path), str(folder))
        self._client.set_terminated(self.run_id, STATUS[outcome])


def valid_name(name: str) -> str:
    """Convert a name to the path-like form and the characters that MLflow accepts.

    >>> valid_name("eval/recall@10"), valid_name("eval/../a")
    ('eval/recall_10', 'eval/_/a')
    """
    parts = INVALID_CHARACTER.sub("_", name[:MAX_NAME_CHARS]).split("/")
    return "/".join(part if part.strip(".") else "_" for part in parts)


def distinct_names(names: Iterable[str], known: Mapping[str, str]) -> dict[str, str]:
    """Give each name that is not `known` yet a valid name that no other one has.

    Where `valid_name` would merge names, their special characters are spelled out.

    >>> list(distinct_names(["error>1", "error<1", "hits@1"], {}).values())
    ['error_greater-than_1', 'error_less-than_1', 'hits_1']
    """
    plain = {name: valid_name(name) for name in names if name not in known}
    taken = set(known.values())
    counts = Counter(plain.values())
    found = {}
    for name in sorted(plain, key=lambda name: plain[name] != name):  # Valid names go first.
        base = plain[name]
        if counts[base] > 1 or base in taken:
            base = valid_name(INVALID_CHARACTER.sub(_spelled_out, name))
        numbered = (f"{base[: MAX_NAME_CHARS - 8]}-{number}" for number in count(2))
        found[name] = next(each for each in chain([base], numbered) if each not in taken)
        taken.add(found[name])
    return found


def _spelled_out(character: re.Match[str]) -> str:
    words = unicodedata.name(character[0], "").lower().removesuffix(" sign")
    return f"_{words.replace(' ', '-')}_"
