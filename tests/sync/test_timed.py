"""The batch size of `Timed`, and the memory that outlasts a change of strategy."""

import pytest
import torch

from coterie.errors import StrategyError
from coterie.sync.parser import parse
from coterie.sync.transforms import Timed
from coterie.types import Layout

LAYOUT = Layout(("w",), ((4,),))
INT8, INT4 = "ErrorFeedback(Int8())", "ErrorFeedback(Int4())"


@pytest.mark.parametrize(("steps", "batch"), [("Timed(8, batch=32)", 32), ("Timed(8)", 0)])
def test_the_batch_size_survives_printing_and_parsing(steps, batch):
    text = f"chain({steps}, Reduce(), Outer(1.0))"
    assert (repr(parse(text)), parse(text).own_batch) == (text, batch)


@pytest.mark.parametrize("batch", [-1, 2.5, "8", True, None])
def test_a_batch_size_must_be_a_positive_integer(batch):
    with pytest.raises(StrategyError, match="batch"):
        Timed(8, batch=batch)


def carry(before, after):
    """Return the memory of the first strategy, the carried one, and a new one of the second."""
    old, new = (
        parse(f"chain(Timed({num_steps}), {codec}, Reduce(), Outer(1.0, {momentum}))")
        for num_steps, codec, momentum in (before, after)
    )
    like = torch.zeros(4)
    memory = old.init(LAYOUT, like)
    return memory, new.carry_memory(old, memory, LAYOUT, like), new.init(LAYOUT, like)


def test_the_residual_and_the_momentum_outlast_new_settings():
    memory, carried, _ = carry((8, INT8, 0.5), (16, INT8, 0.75))
    assert carried[1] is memory[1] is not None
    assert carried[-1] is memory[-1] is not None


def test_another_codec_sends_the_residual_of_the_previous_one():
    memory, carried, _ = carry((8, INT8, 0.5), (8, INT4, 0.5))
    assert carried[1] is memory[1]
    assert carried[-1] is memory[-1]


@pytest.mark.parametrize(("before", "after"), [(0.0, 0.5), (0.5, 0.0)])
def test_momentum_can_begin_and_end(before, after):
    _, carried, initial = carry((8, INT8, before), (8, INT8, after))
    torch.testing.assert_close(carried[-1], initial[-1])
