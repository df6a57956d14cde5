"""The exchange that merges fragments: what it accepts, and that split turns add up."""

from __future__ import annotations

import pytest
import torch

from coterie.errors import StrategyError
from coterie.sync.async_server import partial_step
from coterie.sync.outer_optimizers import Outer, OuterAdam
from coterie.sync.parser import parse
from coterie.sync.transforms import Transform
from coterie.types import Layout, StepContext


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("decoupled-diloco(8, quorum=0)", "quorum in .* must be a positive integer"),
        ("decoupled-diloco(6)", "must divide the number of local steps"),
        ("chain(Every(4), Merge(grace=1.5), Outer(1.0))", "between 0 and 1"),
        ("chain(Every(4), Merge(max_staleness=0), Outer(1.0))", r"as in Merge\(max_staleness"),
        ("chain(Merge())", "needs local steps"),
        ("chain(Every(4, overlap=1), Merge(), Outer(1.0))", "does not take `overlap` or `mix`"),
        ("chain(Every(4, mix=0.1), Merge(), Outer(1.0))", "does not take `overlap` or `mix`"),
        ("chain(Every(4), Merge(), DelayedNesterov(0.7))", "count single updates"),
        ("chain(Every(4), Merge(), Discount(), Outer(1.0))", "count single updates"),
        ("chain(Every(4), Only('a.*'), Merge(), Outer(1.0))", "all parameters"),
    ],
)
def test_what_cannot_work_is_refused(text: str, words: str) -> None:
    with pytest.raises(StrategyError, match=words):
        parse(text)


@pytest.mark.parametrize("outer", [Outer(1.0), Outer(0.7, 0.9, nesterov=True), OuterAdam(0.1)])
def test_all_members_together_take_the_whole_outer_step(outer: Transform) -> None:
    mean_F = torch.tensor([1.0, -2.0])
    memory = outer.init(Layout(("w",), ((2,),)), mean_F)
    step_F, (after,) = partial_step([outer], mean_F, (memory,), share=1.0)
    torch.testing.assert_close((step_F, after), outer.update(mean_F, memory, StepContext()))


@pytest.mark.parametrize("num_merges", [2, 8])
def test_the_lasting_step_does_not_grow_with_the_merges_of_a_turn(num_merges: int) -> None:
    outer, mean_F = Outer(0.7, 0.5, nesterov=True), torch.ones(1)
    memory = (torch.zeros(1),)
    for _ in range(40 * num_merges):
        step_F, memory = partial_step([outer], mean_F, memory, 1 / num_merges)
    assert num_merges * step_F.item() == pytest.approx(0.7 / (1 - 0.5), rel=1e-4)
