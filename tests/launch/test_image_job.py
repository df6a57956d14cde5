"""From a folder of images to a job, a run and its predictions."""

from __future__ import annotations

import csv
import io
import json
import shutil
import unicodedata
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import coterie
from coterie.config.images_spec import ImagesSpec
from coterie.config.job import parse_job
from coterie.data.samples.image_sets import list_training
from coterie.data.samples.sample_files import expand_folder
from coterie.errors import JobError
from coterie.launch.jobs.image_job import image_job
from coterie.rounds.agents.welcome import describe_work
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.images import images_task, prepare_image
from tests.support.image_jobs import run, task_keys, write_images


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_a_run_predicts_what_it_was_evaluated_on_without_its_data():
    write_images("photos")
    write_images("new", num=2, size=(30, 30))
    assert 'coterie.load("runs/photos")' in run("train", "photos", "--epochs", "3").output
    task = from_spec("photos", coterie.load_job("photos.yaml").task, ".")
    with torch.no_grad():
        expected = coterie.load("photos")(torch.stack([task.test[0][0]]))[0]
    shutil.move("photos", "moved")

    rows = [*csv.DictReader(io.StringIO(run("predict", "photos", "new").stdout))]
    assert [row["prediction"] for row in rows] == ["007", "007", "no", "no"]
    shutil.move("new/no/0.png", "new/007/wrong.png")
    scores = json.loads(run("evaluate", "photos", "new", "--json").stdout)
    assert (scores["accuracy"], scores["samples"]) == (0.75, 4)
    assert scores["classes"]["no"] == {"precision": 0.5, "recall": 1.0, "samples": 1}
    outputs = json.loads(run("predict", "photos", "moved", "--json").stdout)["answers"]
    assert sum(np.allclose(each["output"], expected, atol=1e-6) for each in outputs) == 1


def test_size_and_channels_follow_the_images():
    write_images("photos", num=2, size=(400, 300), mode="L")
    assert (task_keys()["size"], task_keys()["channels"]) == ([48, 64], 1)
    write_images("photos", ["colour"], num=1)
    assert task_keys()["channels"] == 3


def test_each_class_is_split_and_only_training_images_are_augmented():
    write_images("photos", num=10)
    write_images("photos", ["rare"], num=1)
    task = images_task("photos", ImagesSpec(**task_keys()), ".")
    assert (task.train.labels, task.test.labels) == ([0] * 8 + [1] * 8 + [2], [0, 0, 1, 1])
    assert torch.equal(task.test[0][0], task.test[0][0])
    assert not torch.equal(task.train[0][0], task.train[0][0])


def test_images_are_mirrored_only_on_request():
    write_images("photos")
    keys = task_keys() | {"jitter": 0.0}
    plain = images_task("photos", ImagesSpec(**keys), ".").train[0][0]
    flipping = images_task("photos", ImagesSpec(**keys | {"flip": True}), ".").train
    torch.manual_seed(0)
    found = {
        (image.allclose(plain, atol=1e-5), image.allclose(plain.flip(-1), atol=1e-5))
        for image, _ in flipping.__getitems__([0] * 16)
    }
    assert found == {(True, False), (False, True)}


def test_the_digest_depends_on_the_files_but_not_on_how_accents_are_stored():
    digests = []
    for form, num in (("NFC", 5), ("NFD", 5), ("NFC", 6)):
        write_images(form, ["a", unicodedata.normalize(form, "é")], num)
        for path in Path(form).glob("*/*"):  # The content decides which images are held out.
            Image.new("L", (1, 1 + int(path.stem)), 9 * (path.parent.name == "a")).save(path)
        digests.append(images_task("x", ImagesSpec(**task_keys(form)), ".").examples_digest)
    assert digests[0] == digests[1] != digests[2]


def test_splits_are_not_taken_for_classes(capsys):
    for split in ("Train", "valid", "test"):
        write_images(f"photos/{split}")
    keys = task_keys()
    assert (keys["train"], keys["test"]) == ("photos/Train", "photos/valid")
    assert keys["classes"] == ["007", "no"]
    assert "Not used in training: photos/test." in capsys.readouterr().err


def test_the_job_names_its_folder_relative_to_itself():
    write_images("photos")
    Path("jobs").mkdir()
    assert task_keys(Path("photos").absolute())["train"] == "photos"
    assert image_job(Path("photos"), "", Path("jobs"))[0]["task"]["train"] == "../photos"


def test_a_class_may_be_called_train():
    write_images("photos", ["bus", "train"])
    assert task_keys()["classes"] == ["bus", "train"]


def test_whatever_is_skipped_or_doubtful_is_reported(capsys):
    write_images("photos", ["seg_a", "seg_b"])
    for name in ("empty", "__MACOSX", ".cache"):
        Path("photos", name).mkdir()
    shutil.copy("photos/seg_a/1.png", "photos/loose.png")
    Path("photos/seg_a/notes.txt").touch()
    pages = [Image.new("L", (2, 2), level) for level in (0, 9)]
    pages[0].save("photos/seg_a/stack.tif", save_all=True, append_images=pages[1:])
    assert task_keys()["classes"] == ["seg_a", "seg_b"]
    warnings = capsys.readouterr().err
    for text in ("no subfolder: loose.png.", "notes.txt", "stack.tif"):
        assert text in warnings


def test_images_in_another_format_are_refused_until_they_are_converted():
    write_images("photos")
    Path("photos/no/phone.HEIC").touch()
    for read in (task_keys, lambda: expand_folder(Path("photos"))):
        with pytest.raises(JobError, match=r"phone\.HEIC.*Convert"):
            read()
    Image.new("RGB", (8, 6)).save("photos/no/phone.jpg")
    assert task_keys()["classes"] == ["007", "no"]


def test_a_table_of_labels_is_read_in_the_named_encoding():
    write_images("photos", ["all"], num=10)
    rows = "".join(f"{n}.png,{'女' if n % 2 else 'x'}\n" for n in range(10))
    Path("photos/labels.csv").write_bytes(f"file,sex\n{rows}".encode("gbk"))
    run("train", "photos", "--label", "sex", "--encoding", "gbk", "--dry-run")
    spec = coterie.load_job("photos.yaml").task
    assert spec.classes == ["x", "女"]
    assert {each.label for each in list_training(spec, Path("photos"))[0]} == {"x", "女"}


@pytest.mark.parametrize(
    ("folders", "num", "message"),
    [
        ({"photos": ["."]}, 2, "have no classes"),
        ({"photos": ["cat"]}, 2, "only one class, cat. Put"),
        ({"photos": ["train", "test"]}, 2, "photos/train has no subfolders"),
        ({"photos": ["a", "b"]}, 1, "none can be held out"),
        ({"photos/train": ["a", "b"], "photos/val": ["c"]}, 2, "'c' in the subfolders of"),
    ],
)
def test_a_folder_of_another_form_is_refused(folders, num, message):
    for folder, classes in folders.items():
        write_images(folder, classes, num)
    with pytest.raises(JobError, match=message):
        task_keys()


def test_damaged_images_are_listed_before_a_job_is_written():
    write_images("photos")
    Image.effect_noise((300, 300), 50).save("whole.jpg")
    Path("photos/no/cut.jpg").write_bytes(Path("whole.jpg").read_bytes()[:5000])
    Path("photos/no/empty.png").touch()
    error = run("train", "photos", exit_code=2).stderr
    assert "photos/no/cut.jpg" in error
    assert "photos/no/empty.png" in error
    assert not Path("photos.yaml").exists()


def test_every_form_of_an_image_gives_the_same_input():
    spec = ImagesSpec(train=".", classes=["a", "b"], size=[2, 2])
    grey = Image.fromarray(np.array([[0, 255], [255, 255]], np.uint8))
    ink = Image.new("RGBA", (2, 2))
    ink.putpixel((0, 0), (0, 0, 0, 255))
    deep = Image.fromarray(np.array(grey).astype(np.uint16) * 257)
    for image in (ink, deep, *map(grey.convert, ("1", "P", "LA", "RGB", "CMYK"))):
        assert torch.equal(prepare_image(image, spec), prepare_image(grey, spec)), image.mode


def test_an_own_model_needs_one_output_for_each_class():
    write_images("photos")
    spec = ImagesSpec(**task_keys(model="torch.nn:Flatten"))
    with pytest.raises(JobError, match=r"shape \[144\] for an image, but there are 2 classes"):
        from_spec("photos", spec, ".")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"classes": ["no", "007", "dog"]}, "has no images of dog"),
        ({"classes": ["no", "dog"]}, "'007' in the subfolders"),
        ({"classes": ["no", "no"]}, "lists a name twice"),
        ({"mean": [0.5, 0.5]}, "`mean` has 2 numbers"),
        ({"test": "photos", "holdout": 0.5}, "Remove `holdout` or `test`"),
        ({"model": "nets:Net", "pretrained": "a/b"}, "cannot both be set"),
    ],
)
def test_an_edited_job_has_to_fit_its_folder(changes, message):
    write_images("photos")
    values = image_job(Path("photos"), "", Path())[0]
    values["task"] |= changes
    with pytest.raises(JobError, match=message):
        images_task("x", parse_job({"name": "x", **values}).task, ".")


def test_a_joining_machine_is_told_which_folder_it_reads():
    write_images("photos")
    job = parse_job({"name": "x", **image_job(Path("photos"), "", Path())[0]})
    assert "a small network on the images in photos" in describe_work(job)


def test_the_model_option_is_refused_for_a_job_file():
    assert "applies only to a table" in run("train", "a.yaml", "--model", "x", exit_code=2).stderr


def test_copies_stay_on_one_side_of_the_split():
    write_images("photos", num=10)
    for path in [*Path("photos").glob("*/*.png")]:
        shutil.copy(path, path.with_stem(f"{path.stem} copy"))
    keys = image_job(Path("photos"), "", Path())[0]["task"]
    former = {"split_version": None}
    for changes, is_shared in (
        ({"split": "random"}, False),
        (former, False),
        ({**former, "split": "random"}, True),
    ):
        task = images_task("x", ImagesSpec(**keys | changes), ".")
        train, test = (
            {p.numpy().tobytes() for p in each.pixels} for each in (task.train, task.test)
        )
        assert bool(train & test) == is_shared
    assert task.score(task.build())["trivial_accuracy"] == 0.5
