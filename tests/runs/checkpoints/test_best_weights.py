"""The best weights of a run outlive worse ones, other metrics, full disks and damaged files."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from coterie.config.best_metric import BestMetric
from coterie.errors import CheckpointError
from coterie.runs.checkpoints import best_weights
from coterie.runs.checkpoints.best_weights import (
    BEST_FILE,
    BestScore,
    all_scores,
    keep_if_better,
    read_score,
)
from coterie.runs.folder.find_run import OWN_FILES
from coterie.training.serialization import tensor_parts


def weights(metrics: dict[str, float], by: str = "accuracy") -> bytes:
    """A file whose only weight is its first score."""
    score = BestScore.of(metrics, BestMetric.model_validate(by), 10, 1.0)
    first = next(iter(metrics.values()))
    return b"".join(tensor_parts({"w": torch.tensor([first])}, score.to_metadata()))


def stored(run: Path) -> float:
    return round(load_file(run / BEST_FILE)["w"].item(), 3)


@pytest.mark.parametrize(
    ("metric", "values", "losses", "best"),
    [
        ("rmse", [3, 1, 2], None, 1),
        ("val_acc", [3, 1, 2], None, 3),
        ("mae", [-3, -1, -2], None, -1),  # Its sign was changed.
        ("wobble", [3, 1, 2], None, 1),
        ("wobble", [5, 3, 4, 6, 7], [2, 1, 1.1, 1.2, 1.3], 3),  # It overfits.
        ("wobble", [5, 8, 8.1, 8.2], [1, 0.5, 1.5, 2.5], 8.2),  # Only its loss does.
        ("wobble", [2, 3, 9], [1, 2, 9], 2),  # It diverges.
        ("wobble", [4, 5, 4.5, 2], [2, 1.99, 1.9, 1], 2),  # The first change misleads.
        ("wobble", [1, 3, 2.9], [2, 1.99, 1], 1),
    ],
)
def test_the_name_or_the_course_of_a_metric_gives_its_direction(
    tmp_path, metric, values, losses, best
):
    for value, loss in zip(values, losses or [None] * len(values), strict=True):
        keep_if_better(tmp_path, BEST_FILE, weights({metric: float(value)}, metric), loss)
    assert stored(tmp_path) == best
    assert read_score(tmp_path / BEST_FILE).is_lower_better == (best == min(values))
    assert all(OWN_FILES.fullmatch(path.name) for path in tmp_path.iterdir())
    assert [*all_scores(tmp_path)] == [tmp_path / BEST_FILE]


def test_worse_and_equal_weights_change_nothing(tmp_path: Path) -> None:
    kept = [keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": v})) for v in (0.946, 0.944)]
    assert kept[0] is not None
    assert kept[1] is None
    assert keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": 0.946})) is None
    assert stored(tmp_path) == 0.946
    assert keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": 0.95})) is not None
    assert stored(tmp_path) == 0.95
    assert [path.name for path in tmp_path.iterdir()] == [BEST_FILE]


def test_the_lowest_loss_is_the_best(tmp_path: Path) -> None:
    for loss in (0.5, 0.3, 0.4, float("nan")):
        keep_if_better(tmp_path, BEST_FILE, weights({"test_loss": loss}, by="test_loss"))
    assert stored(tmp_path) == 0.3


def test_weights_of_another_metric_are_compared_or_kept_beside(tmp_path: Path) -> None:
    keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": 0.9, "f1": 0.5}))
    assert keep_if_better(tmp_path, BEST_FILE, weights({"f1": 0.4}, by="f1")) is None
    assert keep_if_better(tmp_path, BEST_FILE, weights({"f1": 0.6}, by="f1")) is not None
    keep_if_better(tmp_path, BEST_FILE, weights({"recall": 0.1}, by="recall"))
    assert stored(tmp_path) == 0.1
    assert {path.name for path in tmp_path.iterdir()} == {BEST_FILE, "best-earlier.safetensors"}
    assert [path.name for path in all_scores(tmp_path)] == [BEST_FILE]


def test_all_earlier_weights_keep_their_suffix(tmp_path: Path) -> None:
    for metric in ("accuracy", "f1", "recall"):
        keep_if_better(tmp_path, BEST_FILE, weights({metric: 0.5}, by=metric))
    assert read_score(tmp_path / "best-earlier-2.safetensors") is not None
    assert [path.name for path in all_scores(tmp_path)] == [BEST_FILE]


def test_a_file_of_the_user_is_never_replaced(tmp_path: Path) -> None:
    (tmp_path / BEST_FILE).write_text("mine")
    keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": 0.9}))
    assert (tmp_path / "best-earlier.safetensors").read_text() == "mine"


def test_damaged_weights_leave_the_earlier_ones(tmp_path: Path) -> None:
    keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": 0.9}))
    with pytest.raises(CheckpointError, match="damaged"):
        keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": 0.95})[:-2])
    assert stored(tmp_path) == 0.9


def test_a_full_disk_leaves_the_earlier_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": 0.9}))

    def fail(path: Path, data: bytes) -> None:
        path.write_bytes(data[:9])
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(best_weights, "write_synced", fail)
    with pytest.raises(
        CheckpointError, match=r"No space left on device\. The earlier ones are kept"
    ):
        keep_if_better(tmp_path, BEST_FILE, weights({"accuracy": 0.95}))
    assert [path.name for path in tmp_path.iterdir()] == [BEST_FILE]
    score = read_score(tmp_path / BEST_FILE)
    assert score is not None
    assert score.value == 0.9
