"""A run that is resumed with changed data scores no row that it has trained on."""

import json
from pathlib import Path

import numpy as np
import pytest
import yaml

from coterie.config.job import load_job, load_run_job
from coterie.data.samples.image_folder import list_labelled
from coterie.data.samples.image_split import split_images
from coterie.data.samples.split_record import SPLIT_FILE, SplitRecord
from coterie.errors import JobError
from coterie.launch.start.earlier_split import earlier_split
from coterie.tasks.building import table_task
from tests.support.image_jobs import run, write_images

RUN = Path("runs/t")
VALUES = np.random.default_rng(0).random((200, 2)).round(6)


@pytest.fixture(autouse=True)
def sides(tmp_path, monkeypatch):
    """The labels on each side of each split so far. A label is the number of its row."""
    monkeypatch.chdir(tmp_path)
    found = []
    read = table_task.read_datasets

    def watched(*arguments):
        datasets = read(*arguments)
        found.append([{*each.tensors[1].flatten().tolist()} for each in datasets])
        return datasets

    monkeypatch.setattr(table_task, "read_datasets", watched)
    return found


def write(numbers):
    Path("t.csv").write_text(
        "a,b,y\n" + "".join(f"{VALUES[n, 0]},{VALUES[n, 1]},{n}\n" for n in numbers)
    )


def start(is_former=False):
    write(range(100))
    run("train", "t.csv", "--label", "y", "--dry-run")
    Path("t.yaml").write_text(
        Path("t.yaml")
        .read_text()
        .replace("split_version: 2", "split_version: 1" if is_former else "")
    )
    run("train", "t.yaml", "--epochs", "1")
    if is_former:
        (RUN / SPLIT_FILE).unlink()


def resume(epochs, exit_code=0):
    return run("train", "t.yaml", "--resume", "--epochs", str(epochs), exit_code=exit_code)


def test_sorted_and_replaced_rows_bring_no_trained_row_into_the_score(sides):
    start()
    trained, held = sides[-1]
    write(reversed(range(100)))
    resume(2)
    assert sides[-1] == [trained, held]
    write(map(int, [*trained, *range(100, 120)]))  # Without the record, trained rows would follow.
    resume(3)
    assert sides[-1] == [trained, {*range(100, 120)}]
    before = (RUN / SPLIT_FILE).read_bytes()
    write(range(200))
    run("predict", "t")
    assert not sides[-1][1] & trained
    assert (RUN / SPLIT_FILE).read_bytes() == before


@pytest.mark.parametrize("has_resumed", [False, True])
def test_a_split_by_position_is_kept_and_refuses_other_data(sides, has_resumed):
    start(is_former=True)
    first = sides[-1]
    if has_resumed:
        resume(2)
        assert sides[-1] == first
    write(reversed(range(100)))
    assert "Restore the data" in " ".join(resume(3, exit_code=2).stderr.split())


def test_agents_that_lack_the_record_must_agree_with_it(sides):
    start()
    job = load_run_job(RUN)
    job = job.model_copy(update={"agents": job.agents.model_copy(update={"remote": 1})})
    assert earlier_split(job, RUN, is_resumed=True) is not None
    write(map(int, sides[0][0]))
    with pytest.raises(JobError, match=r"would score samples that runs.t has trained on"):
        earlier_split(job, RUN, is_resumed=True)


def test_the_split_of_a_parent_without_a_record_is_repeated():
    start(is_former=True)
    record = earlier_split(load_job("t.yaml"), RUN, is_resumed=False)
    assert (len(record.trained), len(record.held)) == (80, 20)
    assert not (RUN / SPLIT_FILE).exists()


@pytest.mark.slow
@pytest.mark.processes
def test_agents_in_other_processes_write_and_follow_the_record():
    write(range(100))
    run("train", "t.csv", "--label", "y", "--epochs", "1", "--agents", "2")
    first = SplitRecord.read(RUN / SPLIT_FILE)
    write(range(50, 150))
    run("train", "t.yaml", "--resume", "--epochs", "2", "--agents", "2")
    second = SplitRecord.read(RUN / SPLIT_FILE)
    assert {*first.held} < {*second.held}
    assert len(second.trained) + len(second.held) == 150


def test_a_run_from_a_parent_scores_no_trained_row_and_evaluate_repeats_its_score(sides):
    start()
    trained, _ = sides[-1]
    write(map(int, [*range(100, 110), *trained]))
    summary = json.loads(run("train", "t.csv", "--from", "t", "--json").stdout.splitlines()[-1])
    assert sides[-1] == [trained, {*range(100, 110)}]
    write(range(100, 110))
    found = json.loads(run("evaluate", "runs/t-2", "t.csv", "--json").stdout)
    assert found["rmse"] == pytest.approx(-summary["best"][0]["metrics"]["negative_rmse"], rel=1e-5)


def test_the_owner_of_a_federation_scores_no_trained_row(sides):
    start()
    trained, _ = sides[-1]
    job = yaml.safe_load(Path("t.yaml").read_text())
    job = {key: job[key] for key in ("task", "optimizer", "batch")}
    job |= {"name": "guests", "federation": {"guests": 2}, "until": {"rounds": 1}}
    Path("guests.yaml").write_text(yaml.safe_dump(job))
    write(map(int, [*trained, *range(100, 110)]))
    run("federate", "guests.yaml", "--simulate", "--from", "t")
    assert sides[-1] == [trained, {*range(100, 110)}]
    write(map(int, [*trained, *range(110, 120)]))
    run("federate", "guests.yaml", "--simulate", "--resume", "--set", "until.rounds=2")
    assert sides[-1] == [trained, {*range(110, 120)}]


def test_a_run_from_a_parent_scores_no_trained_image():
    write_images("photos", num=10)
    run("train", "photos", "--epochs", "1")
    train, test = split_images(list_labelled(Path("photos"))[0], 0.2)
    for image in test:
        image.path.unlink()
    train[0].path.rename(train[-1].path.with_name("relabelled.png"))
    refusal = run("train", "photos", "--from", "photos", exit_code=2).stderr
    assert "already been trained on all" in " ".join(refusal.split())


def test_rows_that_a_spreadsheet_has_rounded_are_still_known(sides):
    def save(name, digits, numbers):
        rows = (f"{(number + 1) / 7:.{digits}g},{number}.5\n" for number in numbers)
        Path(name).write_text("x,y\n" + "".join(rows))

    save("t.csv", 17, range(100))
    run("train", "t.csv", "--label", "y", "--epochs", "1")
    first = sides[-1]
    save("t.csv", 15, range(100))
    run("train", "t.csv", "--from", "t", "--epochs", "1")
    assert sides[-1] == first
    save("other.csv", 15, range(150))
    assert "in 80 of its 150 rows" in run("evaluate", "runs/t", "other.csv").stderr
    save("new.csv", 15, range(100, 150))
    assert "was trained on" not in run("evaluate", "runs/t", "new.csv").stderr
