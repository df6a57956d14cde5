"""Each weighing against its paper, on losses made up by hand.

Legend of shape suffixes: M tasks.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from coterie.errors import JobError
from coterie.tasks.multi_task.weighing import (
    DWA,
    FAMO,
    WEIGHINGS,
    FixedWeights,
    GradientConflictRule,
    GradNorm,
    LossStatistics,
    LossWeighting,
    Random,
    Uncertainty,
    resolve_balance,
)

NAMES = ("a", "b", "c")
LOSSES = torch.tensor([1.0, 2.0, 4.0])
UNKNOWN = torch.full((3,), torch.nan)


def statistics(loss_M: Tensor = LOSSES, **known: Tensor) -> LossStatistics:
    slope_M, change_M = known.get("slope_M", UNKNOWN), known.get("change_M", UNKNOWN)
    return LossStatistics(NAMES, loss_M, lambda: slope_M, lambda: change_M)


def weigh(weighing: LossWeighting, *steps: LossStatistics) -> Tensor:
    """λ at the last of some steps."""
    memory, found = weighing.memory(NAMES), None
    for each in steps:
        found, memory = weighing.weigh(memory, each)
    return torch.as_tensor(found)


SHARING = {name: kind for name, kind in WEIGHINGS.items() if name != "uncertainty"}


@pytest.mark.parametrize("kind", SHARING.values(), ids=SHARING)
@pytest.mark.parametrize("missing", [False, True])
def test_weights_sum_to_the_number_of_tasks(kind: Any, missing: bool) -> None:
    loss_M = torch.tensor([1.0, torch.nan, 4.0]) if missing else LOSSES
    steps = [statistics(loss_M, slope_M=LOSSES, change_M=-loss_M) for _ in range(250)]
    weight_M = weigh(kind(), *steps)
    assert weight_M.isfinite().all()
    assert (weight_M >= 0).all()
    assert float(weight_M.sum()) == pytest.approx(3, rel=1e-5)


def test_fixed_weights_are_not_rounded() -> None:
    weights, _ = FixedWeights({"b": 0.1}).weigh({}, statistics())
    assert list(weights) == [1.0, 0.1, 1.0]


def test_uncertainty_converges_to_twice_the_loss() -> None:
    """Of exp(−s)·L + s/2 the least is at exp(s) = 2L."""
    memory = Uncertainty().memory(NAMES)
    descent = torch.optim.SGD([memory["log_variance_M"]], lr=0.5)
    for _ in range(200):
        descent.zero_grad()
        weight_M, _ = Uncertainty().weigh(memory, statistics())
        ((torch.as_tensor(weight_M) * LOSSES).sum() + Uncertainty().toll(memory)).backward()
        descent.step()
    weight_M, _ = Uncertainty().weigh(memory, statistics())
    torch.testing.assert_close(1 / torch.as_tensor(weight_M), 2 * LOSSES)


def test_dwa_uses_the_ratio_of_two_windows() -> None:
    halved, same = torch.tensor([0.5, 2.0, 8.0]), LOSSES
    weighing = DWA(temperature=2.0, every=2)
    windows = [statistics(same), statistics(same), statistics(halved), statistics(halved)]
    assert torch.equal(weigh(weighing, *windows), torch.ones(3))
    expected_M = 3 * (torch.tensor([0.5, 1.0, 2.0]) / 2).softmax(0)
    torch.testing.assert_close(weigh(weighing, *windows, statistics()), expected_M)


def test_gradnorm_equalises_gradients_and_favours_slow_tasks() -> None:
    slope_M = torch.tensor([1.0, 2.0, 4.0])
    even = [statistics(slope_M=slope_M) for _ in range(3000)]  # no loss falls: none lags
    weight_M = weigh(GradNorm(rate=0.002), *even)
    length_M = weight_M * slope_M
    torch.testing.assert_close(length_M, length_M.mean().expand(3), rtol=0.05, atol=0)
    lagging = torch.tensor([0.1, 0.2, 4.0])
    steps = [statistics(slope_M=torch.ones(3)), *[statistics(lagging, slope_M=torch.ones(3))] * 20]
    weight_M = weigh(GradNorm(), *steps)
    assert float(weight_M[2]) > 1.5 > float(weight_M[0])


def test_famo_follows_the_paper() -> None:
    change_M = torch.tensor([-0.3, -0.1, 0.2])
    found_M = weigh(FAMO(rate=0.5, decay=0.01), statistics(), statistics(change_M=change_M))
    logit_M = torch.zeros(3, requires_grad=True)
    (logit_M.softmax(0) @ -change_M).backward()  # δ = J·(log before − log after)
    assert logit_M.grad is not None
    share_M = (-0.5 * logit_M.grad).softmax(0)
    expected_M = share_M / LOSSES
    torch.testing.assert_close(found_M, 3 * expected_M / expected_M.sum())


def test_random_weights_use_the_agents_random_state() -> None:
    torch.manual_seed(4)
    first_M = weigh(Random(), statistics())
    assert not torch.equal(weigh(Random(), statistics()), first_M)
    torch.manual_seed(4)
    assert torch.equal(weigh(Random(), statistics()), first_M)


@pytest.mark.parametrize("balance", [GradientConflictRule("mgda"), DWA(every=3)])
def test_a_balance_may_be_an_object(balance: Any) -> None:
    assert resolve_balance(balance) is balance


def test_unknown_aggregation_rules_are_refused() -> None:
    with pytest.raises(JobError, match=r"Unknown conflict rule 'krum'\. Use one of pcgrad"):
        GradientConflictRule("krum")
