"""The splitter never holds out a sample that its record knows as trained on."""

import os
import random
import subprocess
import sys

import numpy as np
import pytest

from coterie.data.features.table_split import LabelledRows, Split
from coterie.data.samples.held_out import Samples, hold_out, unseen
from coterie.data.samples.image_folder import LabelledImage
from coterie.data.samples.image_split import split_images
from coterie.data.samples.split_record import VARIABLE, SplitRecord, following, recording_in
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError
from coterie.llm.training_data.validation_split import identify, inputs_of, split_records

SPLITS = {
    "distinct": Split(),
    "random": Split("random"),
    "group": Split("group", "shop"),
    "time": Split("time", "day"),
}


def samples(numbers, classes=None):
    return Samples.of((b"%d" % number for number in numbers), classes)


def split_rows(rows, split):
    """Return the numbers of the held-out rows, given each row's label by its number."""
    cells = [(f"row {n}", str(n % 17), str(n // 3)) for n in rows]
    table = CsvTable(("x", "shop", "day"), cells, range(2, len(rows) + 2))
    labelled = LabelledRows(table, ["x"], np.arange(len(rows)), np.array([*rows.values()]))
    return {n for n, is_held in zip(rows, labelled.held_out(split), strict=True) if is_held}


def split_chats(rows, fraction):
    chats = [
        [{"role": "user", "content": f"q{n}"}, {"role": "assistant", "content": f"a{label}"}]
        for n, label in rows.items()
    ]
    found = identify([*map(inputs_of, chats)], (repr(each).encode() for each in chats))
    return {n for n, is_held in zip(rows, split_records(found, fraction), strict=True) if is_held}


def changed(rows, rng):
    """Shuffle the rows, and add some, remove some or correct their labels."""
    rows = dict(rng.sample([*rows.items()], len(rows) - rng.choice([0, 0, 5])))
    rows |= {rng.randrange(400): rng.randrange(3) for _ in range(rng.choice([0, 3, 40]))}
    return rows | {n: rng.randrange(3) for n in rng.sample([*rows], rng.choice([0, 20]))}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*SPLITS, "chats"])
def test_no_sequence_of_changes_scores_a_trained_sample(kind):
    num_splits = 0
    for seed in range(40):
        rng = random.Random(seed)
        rows = {n: rng.randrange(3) for n in range(100, 220)}
        trained = set()
        held = set()
        with following(None):
            for _ in range(5):
                before = held
                try:
                    is_chat = kind == "chats"
                    held = split_chats(rows, 0.2) if is_chat else split_rows(rows, SPLITS[kind])
                except JobError:
                    break
                assert held
                assert not held & trained
                assert kind == "time" or before & rows.keys() <= held
                trained |= rows.keys() - held
                assert kind != "time" or max(trained) < min(held)
                rows = changed(rows, rng)
                num_splits += 1
    assert num_splits > 190


@pytest.mark.parametrize("kind", SPLITS)
def test_the_order_of_the_rows_does_not_matter_even_without_a_record(kind):
    rows = {n: n % 3 for n in range(300)}
    backwards = dict(reversed(rows.items()))
    assert split_rows(rows, SPLITS[kind]) == split_rows(backwards, SPLITS[kind])


def test_every_process_holds_out_the_same_rows():
    code = (
        "import numpy, coterie.data.features.duplicates as d\n"
        "print(d.hash_cells(d.Column(['Oslo']), numpy.arange(1)))"
    )
    printed = {
        subprocess.check_output(
            [sys.executable, "-c", code], env={**os.environ, "PYTHONHASHSEED": n}
        )
        for n in "12"
    }
    assert len(printed) == 1


def test_each_class_gets_its_share_also_after_it_has_grown():
    with following(None):
        for sizes in ([500, 10, 1], [500, 100, 1]):
            classes = np.repeat([0, 1, 2], sizes)
            numbers = [1000 * k + n for k, size in enumerate(sizes) for n in range(size)]
            is_held = hold_out(samples(numbers, classes), 0.2)
            assert np.bincount(classes[is_held], minlength=3).tolist() == [n // 5 for n in sizes]


def test_a_lower_fraction_releases_samples_and_a_higher_one_takes_no_trained_ones():
    with following(None):
        first, lower, higher = (hold_out(samples(range(100)), each) for each in (0.2, 0.1, 0.5))
    assert (first.sum(), (first & lower).sum(), lower.sum()) == (20, 10, 10)
    assert higher.tolist() == lower.tolist()


def test_data_that_has_all_been_trained_on_is_refused():
    with following(None):
        assert not split_records(samples(range(20)), 0).any()
        with pytest.raises(JobError, match="already been trained on all"):
            hold_out(samples(range(20)), 0.2)


def test_validation_data_loses_what_this_or_an_earlier_run_has_trained_on():
    with following(None):
        assert unseen(samples([1, 2]), samples([2, 3])).tolist() == [False, True]
        assert unseen(samples([5]), samples([1, 3, 4])).tolist() == [False, True, True]


def test_responses_to_a_single_prompt_are_separate_observations():
    found = identify([inputs_of("Tell me a joke")] * 40, (b"%d" % n for n in range(40)))
    assert split_records(found, 0.25).sum() == 10


@pytest.mark.parametrize("size_bytes", [10, 100_000])
def test_renamed_and_relabelled_images_keep_their_side(tmp_path, size_bytes):
    paths = [tmp_path / str(number) for number in range(40)]
    for number, path in enumerate(paths):
        path.write_bytes(random.Random(number).randbytes(size_bytes))
    with following(None):
        train, _ = split_images(
            [LabelledImage(p, f"{n % 2}/{n}", f"{n % 2}") for n, p in enumerate(paths)], 0.2
        )
        _, test = split_images(
            [LabelledImage(p, f"{n // 9}/x{n}", f"{n // 9}") for n, p in enumerate(paths)], 0.2
        )
    assert len(test) == 8
    assert not {each.path for each in train} & {each.path for each in test}


def test_a_damaged_record_is_not_taken_for_an_empty_one(tmp_path):
    with recording_in(path := tmp_path / "record"):
        hold_out(samples(range(10)), 0.2)
        assert len(SplitRecord.read(path).trained) == 8
        path.write_bytes(path.read_bytes()[:-3])
        with pytest.raises(JobError, match="trained on are unknown"):
            hold_out(samples(range(10)), 0.2)
    assert VARIABLE not in os.environ
