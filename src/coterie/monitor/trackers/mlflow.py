"""Logs to MLflow, at MLFLOW_TRACKING_URI or in MLflow's default store."""

from __future__ import annotations

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, count
from pathlib import Path, PurePosixPath
from typing import Any

from coterie.monitor.trackers.base import Outcome, Row, TrackedRun

STATUS = {"finished": "FINISHED", "interrupted": "KILLED", "failed": "FAILED"}
MAX_NAME_CHARS, MAX_VALUE_CHARS = 240, 6000
INVALID_CHARACTER = re.compile(r"[^\w./ -]")
ORIGINAL_TAG = "original."  # The prefix of tags with the original names of metrics.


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
        first, tags = stored.data.params, stored.data.tags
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
    taken, counts, found = set(known.values()), Counter(plain.values()), {}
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
