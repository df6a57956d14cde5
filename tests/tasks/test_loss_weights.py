"""What losses are means of, and that agents with unequal parts of it learn as one."""

from __future__ import annotations

import functools
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn, optim
from torch.utils.data import TensorDataset

from coterie.machine.dependencies.torch_modules import IGNORED
from coterie.tasks.loss_weights import own_loss_weight, script_weight
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.sample_order import SampleOrder
from tests.rounds.agents.conftest import Env

BATCH, NUM = 8, 24
GENERATOR = torch.Generator().manual_seed(0)
INPUTS = torch.randn(NUM, 4, generator=GENERATOR, dtype=torch.float64)
ORDER = SampleOrder(NUM, 0).indices(0, [(0, NUM)])
CLASS_WEIGHTS = torch.tensor([1.0, 3.0, 0.5], dtype=torch.float64)


def labels(num_each: int) -> Tensor:
    """One or more for each sample; b gets none in the first step."""
    found = torch.randint(0, 3, (NUM, num_each), generator=GENERATOR)
    found[torch.rand(found.shape, generator=GENERATOR) < 0.3] = IGNORED
    found[ORDER[5:8]] = IGNORED
    return found


@pytest.mark.parametrize("num_each", [1, 5])
@pytest.mark.parametrize(
    "loss",
    [
        F.cross_entropy,
        functools.partial(F.cross_entropy, weight=CLASS_WEIGHTS, label_smoothing=0.1),
        nn.CrossEntropyLoss(weight=CLASS_WEIGHTS),
    ],
)
def test_labels_that_do_not_count_do_not_matter(loss: Any, num_each: int) -> None:
    def make() -> nn.Module:
        torch.manual_seed(1)
        shape = (3, num_each) if num_each > 1 else (3,)
        return nn.Sequential(nn.Linear(4, 3 * num_each), nn.Unflatten(1, shape)).double()

    samples = TensorDataset(INPUTS, labels(num_each).squeeze(1))
    model = make()
    sgd = functools.partial(optim.SGD, lr=0.5)
    stepper = sgd(model.parameters())
    for at in range(0, NUM, BATCH):
        inputs, targets = samples[ORDER[at : at + BATCH]]
        stepper.zero_grad()
        loss(model(inputs), targets).backward()
        stepper.step()
    task = Supervised("t", make, samples, samples, loss=loss)
    group = Env.group("a", "b", setup=lambda name: LearnerSetup(task, sgd))
    group.send(Env.membership(1, "a", "b"))
    group.send(Env.block(1, 1, NUM))
    assert group.rounds() == [NUM // BATCH] * 2
    for worker in group.workers.values():
        for name, value in model.state_dict().items():
            assert torch.allclose(worker.learner.weights()[name], value, rtol=1e-9, atol=1e-9)
    whole = loss(model(INPUTS), samples[:][1]).item()
    assert task.score(model)["test_loss"] == pytest.approx(whole)


class Named(nn.Module):
    """As Hugging Face's models: the name of the loss says how it is computed."""

    def __init__(self, loss_type: str | None, **config: Any) -> None:
        super().__init__()
        self.loss_type, self.config = loss_type, SimpleNamespace(**config)

    def loss_function(self) -> None: ...


def ForCausalLMLoss() -> None: ...  # the library's name


TOKENS = torch.tensor([[5, 6, 7, 255], [8, 9, IGNORED, IGNORED]])


def test_losses_of_hugging_face_count_their_labels() -> None:
    causal = Named("ForCausalLM")
    causal.loss_function = ForCausalLMLoss  # type: ignore[method-assign]
    assert own_loss_weight(causal, {"labels": TOKENS}) == 4
    assert own_loss_weight(causal, {"labels": TOKENS, "shift_labels": TOKENS}) == 6
    causal.config.is_encoder_decoder = True
    assert own_loss_weight(causal, {"labels": TOKENS}) == 6
    assert own_loss_weight(Named("ForCTC"), {"labels": TOKENS}) is None
    segmenting = type("AForSemanticSegmentation", (Named,), {})(
        None, semantic_loss_ignore_index=255
    )
    assert own_loss_weight(segmenting, {"labels": TOKENS}) == 7
    assert own_loss_weight(Named(None), {"labels": TOKENS[:, 0]}) is None
    assert own_loss_weight(Named(None), {"labels": TOKENS[:, 2]}) == 1
    assert own_loss_weight(Named(None), {"labels": TOKENS.double()}) is None


def test_scripts_with_models_of_their_own_count_samples() -> None:
    assert script_weight(nn.Identity(), {"labels": TOKENS}) is None
    assert script_weight(Named(None), {"labels": TOKENS}) == 6
    assert script_weight(Named(None), [TOKENS, TOKENS]) is None
