"""One changed label in a library's table is noticed, however that library stores the table."""

import numpy as np
import pytest

from tests.support.changed_labels import NUM, Holder, differences, labels

datasets = pytest.importorskip("datasets")
pd = pytest.importorskip("pandas")


def frame(y):
    times = pd.date_range("2025-01-01", periods=NUM, freq="h", tz="UTC")
    return pd.DataFrame({"time": times, "x": np.arange(NUM) / 7, "y": np.array(["a", "b"])[y]})


def hub_dataset(y):
    return datasets.Dataset.from_dict({"text": ["é"] * NUM, "boxes": [[{"y": each}] for each in y]})


TABLES = {
    "a frame": lambda y: Holder(table=frame(y), groups=frame(y).groupby("y")),
    "categories": lambda y: Holder(labels=frame(y)["y"].astype("category")),
    "a dataset": hub_dataset,
    "splits": lambda y: Holder(splits=datasets.DatasetDict(train=hub_dataset(y))),
    "a stream": lambda y: hub_dataset(y).to_iterable_dataset(),
}


@pytest.mark.slow
@pytest.mark.parametrize("make", TABLES.values(), ids=TABLES)
def test_one_changed_label_is_noticed(make):
    assert not differences(lambda: make(labels()), lambda: make(labels()))
    assert differences(lambda: make(labels()), lambda: make(labels(is_changed=True)))


def test_the_shards_of_a_dataset_do_not_count(tmp_path):
    def stored(num_shards):
        hub_dataset(labels()).save_to_disk(tmp_path / str(num_shards), num_shards=num_shards)
        return datasets.load_from_disk(tmp_path / str(num_shards))

    assert not differences(lambda: stored(1), lambda: stored(3))
