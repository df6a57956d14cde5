"""Batches of all kinds of datasets, and moving them to a device."""

from __future__ import annotations

from collections import namedtuple
from typing import Any

import pytest
import torch
from torch.nn.utils.rnn import PackedSequence, pack_sequence
from torch.utils.data import TensorDataset

from coterie.errors import JobError
from coterie.tasks.datasets.samples import SCORE_BATCH_SIZE, UnlabelledSamples, to_device

META = torch.device("meta")
ROWS = torch.randn(7, 3)


class TestUnlabelledSamples:
    @pytest.mark.parametrize(
        "given",
        [
            ROWS,
            list(ROWS),
            TensorDataset(ROWS),
            TensorDataset(ROWS, torch.arange(7)),
            [(row, "a name", 3) for row in ROWS],
            lambda: ROWS,
        ],
        ids=["tensor", "list", "dataset", "labelled", "tuples", "made"],
    )
    def test_inputs_are_the_first_item_of_each_sample(self, given: Any) -> None:
        source = UnlabelledSamples.of("train", given)
        assert len(source) == 7
        assert torch.equal(source.inputs([4, 1, 1]), ROWS[[4, 1, 1]])

    def test_batches_keep_the_order(self) -> None:
        rows = torch.arange(SCORE_BATCH_SIZE + 3.0)
        parts = list(UnlabelledSamples.of("test", rows).input_batches())
        assert [len(part) for part in parts] == [SCORE_BATCH_SIZE, 3]
        assert torch.equal(torch.cat(parts), rows)

    def test_collate_receives_samples(self) -> None:
        source = UnlabelledSamples.of("train", [1, 2, 3], lambda samples: torch.tensor(samples) / 2)
        assert source.inputs([2, 0]).tolist() == [1.5, 0.5]

    def test_missing_datasets_are_none_and_empty_ones_are_refused(self) -> None:
        assert UnlabelledSamples.optional("labelled", None, None) is None
        with pytest.raises(JobError, match=r"The `labelled` dataset is empty\. Check its path"):
            UnlabelledSamples.optional("labelled", [], None)

    def test_samples_that_are_no_floats_are_refused(self) -> None:
        with pytest.raises(JobError, match=r"but it is torch\.int64"):
            UnlabelledSamples.of("train", [1, 2]).inputs([0])
        with pytest.raises(JobError, match="This task needs labelled samples"):
            list(UnlabelledSamples.of("labelled", ROWS).labelled_batches())


class TestToDevice:
    def test_keeps_nested_containers(self) -> None:
        Point = namedtuple("Point", "x y")
        moved = to_device([Point(torch.ones(1), "a"), {"k": (torch.ones(1), None)}], META)
        assert isinstance(moved[0], Point)
        assert (moved[0].y, moved[1]["k"][1]) == ("a", None)
        assert moved[0].x.device == moved[1]["k"][0].device == META

    def test_uses_the_objects_own_method(self) -> None:
        packed = to_device(pack_sequence([torch.ones(2), torch.ones(1)]), torch.device("cpu"))
        assert isinstance(packed, PackedSequence)
