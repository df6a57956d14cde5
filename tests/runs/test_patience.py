"""`until.patience` stops a run whose best metric no longer improves."""

import math

import pytest

from coterie.config.job import parse_job
from coterie.errors import JobError
from coterie.runs.checkpoints.best_weights import logged_scores
from coterie.runs.patience import Patience
from coterie.tasks.tabular import accuracy
from tests.support.three_classes import classifier, train


def job(patience=2, **task):
    task |= {"model": "m:net", "train": "m:a", "test": "m:b"}
    values = {"name": "x", "task": task, "optimizer": "torch.optim:SGD", "batch": 8}
    return parse_job({**values, "until": {"patience": patience}}, "The job")


@pytest.mark.parametrize(
    ("losses", "is_reached"),
    [
        ([(1, 3), (2, 3), (3, 4)], True),
        ([(1, 3), (2, 4), (3, 2), (4, 4)], False),
        ([(1, 3), (2, 4), (2, 4)], False),
        ([(1, 3), (2, 4), (3, 4), (2, 4)], False),
        ([(0, 1), (1, 3), (2, 2)], False),
        ([(1, math.nan), (2, math.nan)], True),
        ([(1, math.nan), (2, 3), (3, math.nan)], False),
    ],
)
def test_evaluations_are_counted_once(losses, is_reached):
    patience = Patience(job())
    for step, loss in losses:
        patience.add(step, {"test_loss": loss})
    assert bool(patience.reached()) == is_reached


@pytest.mark.parametrize("patience", [0, 1.5])
def test_it_is_a_count_unless_a_metric_has_its_name(patience):
    assert not job(patience, metrics={"patience": "m:f"}).has_patience
    with pytest.raises(JobError, match="whole number"):
        job(patience)


def test_scripts_are_refused():
    with pytest.raises(JobError, match="Stop early in the script"):
        parse_job(
            {"name": "x", "script": {"path": "a.py", "digest": "0"}, "until": {"patience": 1}},
            "The job",
        )


@pytest.mark.slow
@pytest.mark.parametrize("names", ["a", "ab"])
def test_the_count_survives_a_resume(tmp_path, names):
    tasks = [classifier(name, hits=accuracy) for name in names]

    def steps_after(resume, **until):
        result = train(tasks if tasks[1:] else tasks[0], tmp_path, 0.0, until=until, resume=resume)
        assert result.exit_code == 0
        steps = {each.get("pupil"): each["steps"] for each in logged_scores(result.folder)}
        return result.folder, min(steps.values())

    folder, _ = steps_after(None, patience=3, epochs=2)
    assert [steps_after(folder, patience=each)[1] for each in (3, 3, 5)] == [20, 20, 30]
