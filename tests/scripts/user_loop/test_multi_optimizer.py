"""Several optimizers share one backward pass; a pass for each is refused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from coterie.errors import JobError, TrainingError
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.steps.multi_optimizer import JointStep, Several, optimizers_of
from coterie.scripts.user_loop.wrappers import PreparedObjects, wrap_optimizers


def ends() -> tuple[nn.Module, list[torch.optim.Optimizer]]:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1)).double()
    parts: list[torch.optim.Optimizer] = [
        torch.optim.SGD(model[0].parameters(), lr=0.1, momentum=0.9),
        torch.optim.AdamW(model[1].parameters(), lr=0.01),
    ]
    return model, parts


def loss_of(model: nn.Module) -> Tensor:
    return (model(torch.ones(4, 2, dtype=torch.float64)) ** 2).mean()


def vector(model: nn.Module) -> Tensor:
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def test_they_step_as_each_would_alone() -> None:
    one, other = ends(), ends()
    several = Several(one[1])
    for _ in range(3):
        for model, optimizers in ((one[0], [several]), (other[0], other[1])):
            for optimizer in optimizers:
                optimizer.zero_grad()
            loss_of(model).backward()
            for optimizer in optimizers:
                optimizer.step()
    assert torch.equal(vector(one[0]), vector(other[0]))
    fresh = Several(ends()[1])
    fresh.load_state_dict(several.state_dict())
    assert str(fresh.state_dict()) == str(several.state_dict())
    several.state.clear()
    assert not any(part.state for part in optimizers_of(several))


def test_other_states_and_shared_parameters_are_refused() -> None:
    model, parts = ends()
    with pytest.raises(ValueError, match="for 0 optimizers, but there are 2"):
        Several(parts).load_state_dict({"parts": []})
    with pytest.raises(JobError, match="Two optimizers share a parameter"):
        Several([*parts, torch.optim.SGD(model.parameters())])


class RecordingLoop:
    """A loop that records the gradients that it gets."""

    def __init__(self, model: nn.Module) -> None:
        self.model, self.submitted = model, list[list[Tensor]]()
        self.request: object = "batch 0"

    def note_zero_grad(self, parameters, set_to_none) -> None:
        pass

    def step(self) -> None:
        self.submitted.append(
            [p.grad.clone() for p in self.model.parameters() if p.grad is not None]
        )


def prepared() -> tuple[nn.Module, Any, list[Any]]:
    model, parts = ends()
    loop: Any = RecordingLoop(model)
    things = PreparedObjects.of((model, *parts, DataLoader([1.0, 2.0])))
    replacements = wrap_optimizers(things, loop)
    return model, loop, [replacements[id(part)] for part in parts]


def apart(model: nn.Module, first: Any, second: Any) -> None:
    first.zero_grad()
    second.zero_grad()
    loss_of(model).backward()
    first.step()
    second.step()


def interleaved(model: nn.Module, first: Any, second: Any) -> None:
    loss_of(model).backward()
    first.step()
    first.zero_grad()  # of what is still to be stepped on
    second.step()
    second.zero_grad()


def scaled(model: nn.Module, first: Any, second: Any) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    for optimizer in (first, second):
        optimizer.zero_grad()
    scaler.scale(loss_of(model)).backward()
    scaler.step(first)
    scaler.step(second)


@pytest.mark.parametrize("script", [apart, interleaved, scaled])
def test_the_common_step_follows_the_last_optimizer_s_call(script: Callable[..., None]) -> None:
    model, loop, (first, second) = prepared()
    for _ in range(2):
        script(model, first, second)
    assert [len(gradients) for gradients in loop.submitted] == [4, 4]
    fresh, _ = ends()
    loss_of(fresh).backward()
    for gradients in loop.submitted:
        assert all(
            torch.equal(a, p.grad) for a, p in zip(gradients, fresh.parameters(), strict=True)
        )


def alternating(model: nn.Module, first: Any, second: Any) -> None:
    for optimizer in (first, second):  # as a GAN: each on a backward pass of its own
        optimizer.zero_grad()
        loss_of(model).backward()
        optimizer.step()


def twice(model: nn.Module, first: Any, second: Any) -> None:
    loss_of(model).backward()
    first.step()
    first.step()


@pytest.mark.parametrize("script", [alternating, twice])
def test_a_loop_with_a_backward_pass_for_each_optimizer_is_refused(
    script: Callable[..., None],
) -> None:
    model, loop, (first, second) = prepared()
    with pytest.raises(TrainingError, match=r"as a GAN does.* after one backward pass"):
        script(model, first, second)
    assert not loop.submitted


def test_a_batch_skipped_between_two_optimizers_is_discarded() -> None:
    model, loop, (first, second) = prepared()
    loss_of(model).backward()
    first.step()  # the other one's gradient was not finite
    loop.request = "batch 1"
    apart(model, first, second)
    assert len(loop.submitted) == 1


def test_closures_are_refused() -> None:
    _, _, (first, _) = prepared()
    with pytest.raises(TrainingError, match="not supported with several optimizers"):
        first.step(lambda: 0.0)


def test_each_looks_like_the_original() -> None:
    model, parts = ends()
    loop = ScriptLoop(model, Several(parts), batch_size=1)
    together = JointStep(model, loop, len(parts))
    assert not together.stepped
    replacements = wrap_optimizers(PreparedObjects(model, Several(parts), DataLoader([1.0])), loop)
    first = replacements[id(parts[0])]
    assert first.param_groups[0]["momentum"] == 0.9
    assert isinstance(first, torch.optim.Optimizer)
    assert str(first.state_dict()) == str(parts[0].state_dict())
