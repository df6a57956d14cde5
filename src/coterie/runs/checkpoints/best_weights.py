"""Keeps the best weights of a run in its folder, together with their metrics.

    runs/<name>/best.safetensors            a run with one model
    runs/<name>/best-<task>.safetensors     each separate task
    runs/<name>/opposite-best.safetensors   the other extreme, if the metric's direction is unknown
    runs/<name>/opposite-best.json          that metric and the loss at each evaluation

The metrics are stored in the file's metadata, so they survive restarts and copies of the file.
"""

from __future__ import annotations

import json
import math
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from coterie.config.best_metric import BestMetric, deciding_value
from coterie.config.metric_direction import falls_with_loss, loss_beside
from coterie.config.task_specs import TEST_LOSS
from coterie.errors import CheckpointError, CoterieError
from coterie.machine.files.atomic_file import atomic_write, replace_file
from coterie.runs.checkpoints.checkpoint import free_path, write_synced
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import FREQUENT_KINDS, StoredEvents

BEST_FILE = "best.safetensors"
_SCORE_KEY = "coterie.best"
SCORING_FILE = "scoring.json"  # what the scores depend on, and since when
TRAINING_DATA = "training_data"  # the key of that file with a digest of the training files
_EARLIER = "-earlier"  # marks weights whose score is no longer comparable


@dataclass(frozen=True)
class BestScore:
    """The metrics of some weights, and the metric by which weights are compared."""

    metric: str
    value: float
    is_lower_better: bool
    metrics: Mapping[str, float]
    num_steps: int
    num_epochs: float
    has_direction: bool = True  # If not, its course decides `is_lower_better` in the run folder.

    @classmethod
    def of(
        cls, metrics: Mapping[str, float], best: BestMetric, num_steps: int, num_epochs: float
    ) -> BestScore:
        """Create the score of an evaluation. If the metric is missing, it is never the best.

        >>> BestScore.of({"accuracy": 0.9}, BestMetric(metric="accuracy"), 40, 2.0).value
        0.9
        """
        value = metrics.get(best.metric, math.nan)
        score = cls(best.metric, value, best.is_lower_better, dict(metrics), num_steps, num_epochs)
        return replace(score, has_direction=best.has_direction(value))

    @property
    def mode_word(self) -> str:
        """The word for the best value."""
        return "lowest" if self.is_lower_better else "highest"

    @property
    def loss(self) -> float:
        """The test loss, or infinity if it is unknown."""
        return self.metrics.get(TEST_LOSS, math.inf)

    def beats(self, other_value: float | None, other_loss: float = -math.inf) -> bool:
        """Return whether this score is better than another value, or there is no other.

        Any score without a direction may be better, so that its weights reach `keep_if_better`.
        Balanced accuracy is constant until a rare class is predicted, so the loss breaks its ties.

        >>> score = BestScore("test_loss", 0.3, True, {}, 1, 1.0)
        >>> score.beats(0.4), score.beats(0.3), score.beats(None)
        (True, False, True)
        """
        if not math.isfinite(self.value):
            return False
        if other_value is None or math.isnan(other_value) or not self.has_direction:
            return True
        value = deciding_value(self.metrics, self.metric, self.value)
        if value == other_value and self.metric == "balanced_accuracy":
            return self.loss < other_loss
        return value < other_value if self.is_lower_better else value > other_value

    def to_metadata(self) -> dict[str, str]:
        """Return the score as safetensors metadata."""
        return {_SCORE_KEY: json.dumps(asdict(self))}


def best_file(task: str = "") -> str:
    """Return the name of the file of best weights. Each separate task has its own.

    >>> best_file(), best_file("greek")
    ('best.safetensors', 'best-greek.safetensors')
    """
    return f"best-{task}.safetensors" if task else BEST_FILE


def read_score(path: Path) -> BestScore | None:
    """Read the score of a weights file. Return None if the file or its score is missing."""
    try:
        with safe_open(path, framework="np") as file:
            fields = json.loads((file.metadata() or {}).get(_SCORE_KEY, "null"))
        score = BestScore(**fields)
    except OSError, SafetensorError, ValueError, TypeError:
        return None
    if score.has_direction:
        return score
    return replace(score, is_lower_better=falls_with_loss(_read_course(path)))


def known_value(run: Path, best: BestMetric, task: str = "") -> float | None:
    """Return the metric's value for the stored best weights, or None if there is none."""
    score = read_score(run / best_file(task))
    return None if score is None else score.metrics.get(best.metric)


def all_scores(run: Path) -> dict[Path, BestScore]:
    """Return the score of each file of best weights in a run folder."""
    paths = (path for path in sorted(run.glob("best*.safetensors")) if _EARLIER not in path.stem)
    return {path: score for path in paths if (score := read_score(path)) is not None}


def keep_if_better(
    run: Path, name: str, data: FileData, training_loss: float | None = None
) -> BestScore | None:
    """Write a file of best weights unless the run has better ones.

    Returns:
        The score of the file if it has changed, and otherwise None.

    Raises:
        CheckpointError: If the disk fails or the data is damaged. The earlier file is kept.
    """
    path = run / name
    try:
        with atomic_write(path) as partial:
            write_synced(partial, data)
            if (score := read_score(partial)) is None:
                raise CheckpointError(
                    f"The new best weights for {path} are damaged. The earlier ones are kept."
                )
            earlier = read_score(path)
            if earlier is None or score.metric not in earlier.metrics:
                if path.exists():  # chosen by another metric, or the user's file: not comparable
                    keep_as_earlier(path)
                earlier = None
            if not score.has_direction:
                is_changed = _keep_extremes(path, partial, score, earlier, training_loss)
                return read_score(path) if is_changed else None
            if earlier is not None and not score.beats(earlier.metrics[score.metric], earlier.loss):
                partial.unlink()
                return None
    except OSError as error:
        raise CheckpointError(
            f"The best weights could not be written to {path}: {error.strerror or error}. "
            "The earlier ones are kept. Check the disk."
        ) from error
    return score


def _keep_extremes(
    path: Path, new: Path, score: BestScore, earlier: BestScore | None, training_loss: float | None
) -> bool:
    """Keep the weights with the lowest and the highest value, and return whether `path` changed.

    `path` gets the extreme towards which the metric moves as the loss falls.
    """
    opposite = _opposite(path)
    scores = {}  # Of equal values, the first one stays.
    course: list[tuple[float, float | None]] = []
    if earlier is not None:
        scores[path] = earlier.metrics[score.metric]
        course = _read_course(path) if earlier.metric == score.metric else []
        if course and (other := read_score(opposite)) and other.metric == score.metric:
            scores[opposite] = other.value
        course = course or [(scores[path], loss_beside(earlier.metrics, score.metric))]
    scores[new] = score.value
    loss = loss_beside(score.metrics, score.metric)
    course.append((score.value, training_loss if loss is None else loss))
    with atomic_write(opposite.with_suffix(".json")) as partial:
        partial.write_text(json.dumps(course), "utf-8")
    lowest = min(scores, key=scores.__getitem__)
    highest = max(scores, key=scores.__getitem__)
    best, worst = (lowest, highest) if falls_with_loss(course) else (highest, lowest)
    if opposite not in scores:
        opposite.unlink(missing_ok=True)
    if best == opposite:
        spare = new.with_name(f".opposite{new.name}")
        replace_file(opposite, spare)
        best = spare
    if worst == new != best:
        replace_file(new, opposite)
    elif worst == path != best:  # A server may be reading `path`, so it must never be missing.
        with atomic_write(opposite) as partial:
            shutil.copyfile(path, partial)
    if best != path:
        replace_file(best, path)
    new.unlink(missing_ok=True)
    return best != path


def _opposite(path: Path) -> Path:
    return path.with_name(f"opposite-{path.name}")


def _read_course(path: Path) -> list[tuple[float, float | None]]:
    with suppress(OSError, ValueError, TypeError):
        stored = json.loads(_opposite(path).with_suffix(".json").read_bytes())
        return [(value, loss) for value, loss in stored]
    return []


def keep_as_earlier(path: Path) -> Path:
    """Rename a file of best weights so that no command selects it, and return its new path."""
    return path.rename(free_path(path.with_name(f"{path.stem}{_EARLIER}"), path.suffix))


def read_scoring(run: Path) -> dict[str, Any]:
    """Return the content of a run's `SCORING_FILE`, which is empty if it has none."""
    with suppress(OSError, ValueError, TypeError):
        return {**json.loads((run / SCORING_FILE).read_bytes())}
    return {}


def comparable_since_s(run: Path) -> float:
    """Return the Unix time from which the scores in a run's log mean what they mean now."""
    return float(read_scoring(run).get("since_s", 0.0))


def logged_scores(run: Path) -> Iterator[dict[str, Any]]:
    """Yield the event of each comparable evaluation, including those before a resume."""
    since_s = comparable_since_s(run)
    with suppress(CoterieError):  # A new run has no log.
        for event in StoredEvents(run / EVENTS_FILE, FREQUENT_KINDS - {"scores"}):
            if event["kind"] in ("scores", "learned") and event["time_s"] >= since_s:
                yield event


def event_fields(path: Path, score: BestScore) -> dict[str, Any]:
    """Return the fields of the `best` event for a file."""
    return {
        "path": str(path),
        "metric": score.metric,
        "value": score.value,
        "step": score.num_steps,
        "epochs": score.num_epochs,
        **({} if score.has_direction else {"extreme": score.mode_word}),
    }
