"""The splits, classes, groups and pixels of a folder of images are read from the data."""

import itertools
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

import coterie
from coterie.config.images_spec import ImagesSpec
from coterie.data.samples import images as image_files
from coterie.data.samples.image_sets import list_known
from coterie.data.samples.split_record import recording_in
from coterie.errors import JobError
from coterie.launch.jobs.image_job import image_job, reading_keys
from coterie.tasks.images import images_task, prepare_image
from coterie.tasks.learning_check import check_learning
from tests.support.image_jobs import run, write_images

PETS = ("cat", "dog")
VIDEOS = [f"video_{n}" for n in range(5)]
PATIENTS = [f"1025{n}" for n in range(6)]
_colours = itertools.count()


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(*levels, names=("0", "1", "2")):
    """Write distinct images into every combination of these folders."""
    for parts in itertools.product(*([e] if isinstance(e, str) else e for e in levels)):
        (folder := Path("data", *parts)).mkdir(parents=True, exist_ok=True)
        for name in names:
            colour = (*divmod(next(_colours), 256), 0)
            Image.new("RGB", (2, 2), colour).save(folder / f"{name}.png")


def spec_of(*overrides, label=""):
    keys = image_job(Path("data"), "", Path(), given=reading_keys(overrides, label))[0]["task"]
    return ImagesSpec(**keys)


def sides(spec):
    task = images_task("x", spec, ".")
    return [[*map(Path, each.pixels._paths)] for each in (task.train, task.test)]


@pytest.mark.parametrize(
    ("folders", "expected"),
    [
        ([("unzipped/again", PETS)], ("data/unzipped/again", None, None)),
        (
            [("training_set/training_set", PETS), ("test_set/test_set", PETS)],
            ("data/training_set/training_set", None, None),
        ),
        (
            [("v1/images", ["seg_train", "seg_val"], PETS), ("v1/images/seg_pred",), ("figures",)],
            ("data/v1/images/seg_train", "data/v1/images/seg_val", None),
        ),
        ([("train", PETS, "images"), ("val/images",)], ("data/train", None, None)),
        ([(PETS, ["train", "test"])], ("data", "data", "CLASS/train")),
        ([(PETS,), ("copy", PETS)], ("data/copy", None, None)),
        ([(PETS, VIDEOS)], ("data", None, None)),
        ([(PATIENTS, PETS)], ("data", None, "ANY/CLASS")),
        ([(["train", "val"], PATIENTS, PETS)], ("data/train", "data/val", "ANY/CLASS")),
    ],
)
def test_splits_and_classes_are_found_at_any_depth(folders, expected):
    for levels in folders:
        write(*levels)
    spec = spec_of()
    assert (spec.train, spec.test, spec.layout, spec.classes) == (*expected, [*PETS])
    train, test = sides(spec)
    assert train
    assert test
    assert not {*train} & {*test}


def test_a_class_with_videos_may_be_called_train():
    for name in ("bus", "train"):
        write(name, [f"{name}_{each}" for each in VIDEOS])
    assert spec_of().classes == ["bus", "train"]


@pytest.mark.parametrize(
    ("folders", "option", "num_images"),
    [
        ([(PETS, ["images", "masks"])], "task.layout=CLASS/images", 6),
        ([(["colour", "grey"], PETS)], "task.layout=colour/CLASS", 6),
        ([("cat", ["tabby", "persian"]), ("dog", ["pug", "husky"])], "task.group_by=none", 12),
        ([("cat", [*"abcde"]), ("dog", [*"fghij"])], "task.group_by=none", 30),
        ([("cat", ["a", "b"]), ("dog", ["c", "d"])], "task.group_by=folders", 12),
        ([(["images", "masks"],)], "task.layout=CLASS", 6),
    ],
)
def test_an_unclear_folder_is_refused_with_the_option_that_decides_it(folders, option, num_images):
    for levels in folders:
        write(*levels)
    with pytest.raises(JobError, match=option):
        spec_of()
    assert sum(map(len, sides(spec_of(option)))) == num_images


def test_file_names_give_the_classes_on_request():
    write("train", names=[f"{name}.{n}" for name in PETS for n in range(5)])
    write("test1")
    with pytest.raises(JobError, match=r"task\.layout=NAME"):
        spec_of()
    spec = spec_of("task.layout=NAME")
    assert (spec.classes, [*map(len, sides(spec))]) == ([*PETS], [8, 2])


def test_several_datasets_are_not_taken_for_classes():
    write(["small", "large"], ["train", "test"], PETS)
    with pytest.raises(JobError, match="several sets of training images"):
        spec_of()


@pytest.mark.parametrize("is_written_by_hand", [False, True])
def test_the_frames_of_a_video_stay_on_one_side(is_written_by_hand):
    for name in PETS:
        write(name, [f"{name}_{each}" for each in VIDEOS])
    by_hand = ImagesSpec(train="data", classes=[*PETS]).pinned(None)
    spec = by_hand if is_written_by_hand else spec_of()
    train, test = ({path.parent for path in side} for side in sides(spec))
    assert (len(train), len(test), train & test) == (8, 2, set())
    assert "same subfolder" in check_learning(images_task("x", spec, "."))[0]


def test_groups_keep_their_side_when_they_are_renamed_copied_or_extended():
    for name in PETS:
        write(name, [f"{name}_{each}" for each in VIDEOS])
    with recording_in(Path("split.hashes")):
        spec = spec_of()
        trained = {path.read_bytes() for path in sides(spec)[0]}
        for folder in [*Path("data").glob("*/*")]:
            write(folder.parent.name, folder.name, names=["new"])
            shutil.copytree(folder, folder.with_name(f"copy of {folder.name}"))
            folder.rename(folder.with_name(folder.name[::-1]))
        test = sides(spec)[1]
    assert len(test) == 16
    assert not trained & {path.read_bytes() for path in test}


def test_frames_that_only_their_names_relate_stay_on_one_side():
    write(PETS, names=[f"v_g{g}_c{c}-{n}" for g in range(10) for c in (1, 2) for n in (1, 2)])
    train, test = ({path.name.split("_")[1] for path in side} for side in sides(spec_of()))
    assert (len(train), len(test), train & test) == (8, 2, set())


def test_numbered_photos_form_no_groups():
    write(PETS, names=[f"IMG_2024_{n}" for n in range(20)])
    assert check_learning(images_task("x", spec_of(), ".")) == []


def write_table(name, rows):
    Path("data", name).write_text("".join(f"{','.join(map(str, row))}\n" for row in rows))


def test_a_table_labels_images_and_shows_their_groups():
    write("part_1", names=[f"scan{n}" for n in range(30)])
    write("part_2", names=[f"scan{n}" for n in range(30, 60)])
    rows = [(n // 3, f"scan{n}", PETS[n // 3 % 2], "fm"[n % 2]) for n in range(60)]
    write_table("meta.csv", [("lesion", "image", "dx", "sex"), *rows])
    with pytest.raises(JobError, match=r"meta\.csv describes the images, .*dx.* --label"):
        spec_of()
    spec = spec_of(label="dx")
    train, test = ({int(path.stem[4:]) // 3 for path in side} for side in sides(spec))
    assert (spec.classes, len(train), len(test), train & test) == ([*PETS], 16, 4, set())


def test_the_table_of_a_competition_labels_its_training_images():
    write(["train", "test"], names=[*map(str, range(10))])
    write_table("trainLabels.csv", [("id", "label"), *((n, PETS[n % 2]) for n in range(10))])
    write_table("sampleSubmission.csv", [("id", "label"), *((n, "cat") for n in range(10))])
    run("train", "data", "--label", "label", "--epochs", "1")
    spec = coterie.load_job("data.yaml").task
    assert {path.parent.name for side in sides(spec) for path in side} == {"train"}
    write_images("new", PETS, num=2)
    for folder, num in (("data", 10), ("new", 4)):
        assert json.loads(run("evaluate", "runs/data", folder, "--json").stdout)["samples"] == num


def test_a_table_that_agrees_with_the_folders_changes_nothing():
    write(PETS)
    rows = [(f"{name}/{n}.png", PETS.index(name), n % 2) for name in PETS for n in range(3)]
    write_table("list.csv", [("path", "target", "fold"), *rows])
    assert spec_of().classes == [*PETS]


def test_folders_of_single_images_do_not_hide_their_table():
    write(PATIENTS, names=["scan"])
    write_table("info.csv", [("file", "dx"), *((f"{e}/scan.png", int(e) % 2) for e in PATIENTS)])
    with pytest.raises(JobError, match="--label"):
        spec_of()


def test_an_image_with_two_labels_is_refused():
    write("all")
    write_table("tags.csv", [("file", "tag"), *((f"{n}.png", t) for n in range(3) for t in PETS)])
    with pytest.raises(JobError, match="has several labels"):
        spec_of(label="tag")


def test_new_images_may_have_the_layout_of_the_run_or_plain_subfolders():
    write("patients", PATIENTS, PETS)
    write("plain/unzipped", PETS)
    spec = ImagesSpec(train="x", classes=[*PETS], layout="ANY/CLASS")
    for name, num in (("patients", 36), ("plain", 6), ("plain/unzipped", 6)):
        found = list_known(Path("data", name), PETS, spec)[0]
        assert (len(found), {each.label for each in found}) == (num, {*PETS})


def test_a_validation_folder_of_training_images_is_not_used():
    write("train", PETS)
    shutil.copytree("data/train", "data/val")
    assert spec_of().test is None


def write_deep(dtype, low, step):
    for name, number in itertools.product(PETS, range(10)):
        pixels = (low + step * np.arange(16).repeat(2).reshape(4, 8)).astype(dtype)
        pixels[1, 1] = 60_000 + 100 * len(name + name * (name == "cat")) + number  # a hot pixel
        Path("data", name).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(f"data/{name}/{number}.tif")


@pytest.mark.parametrize(
    ("dtype", "low", "step"), [(np.uint16, 300, 4), (np.int32, -900, 9), (np.float32, 0, 0.125)]
)
def test_the_range_of_pixels_comes_from_the_data(dtype, low, step):
    write_deep(dtype, low, step)
    spec = spec_of()
    assert (spec.pixel_range, spec.channels) == ([low, low + 15 * step], 1)
    assert len(images_task("x", spec, ".").test[0][0].unique()) == 16


def test_a_run_predicts_with_its_range_of_pixels():
    write_deep(np.uint16, 300, 4)
    run("train", "data", "--epochs", "1")
    assert len(coterie.preprocess("runs/data", "data/cat")[0].unique()) == 16


def test_a_job_that_would_lose_the_contrast_stops_unless_it_is_an_earlier_run():
    write_deep(np.uint16, 300, 4)
    earlier = ImagesSpec(train="data", classes=[*PETS])
    assert check_learning(images_task("x", earlier, ".")) == []
    with pytest.raises(JobError, match=r"task.pixel_range=\[300, 360\]"):
        check_learning(images_task("x", earlier.pinned(None), "."))
    Image.fromarray(np.full((4, 8), 65535, np.uint16)).save("data/cat/white.tif")
    with pytest.raises(JobError, match=r"task.pixel_range=\[300, 360\]"):
        spec_of()
    assert spec_of("task.pixel_range=[300, 360]").pixel_range == [300, 360]


@pytest.mark.parametrize("mode", ["RGBA", "P", "LA", "CMYK"])
def test_a_large_image_is_converted_in_strips_to_the_same_pixels(mode, monkeypatch):
    pixels = np.random.default_rng(0).integers(0, 256, (50, 40, 4), np.uint8)
    image = Image.fromarray(pixels).convert(mode)
    spec = ImagesSpec(train=".", classes=[*PETS], size=[7, 9])
    whole = prepare_image(image, spec)
    monkeypatch.setattr(image_files, "STRIP_PIXELS", 300)
    assert torch.equal(prepare_image(image, spec), whole)
    heights = []
    image_files.resize_converted(image, (9, 7), lambda p: heights.append(p.height) or p)
    assert max(heights) == 7
