"""The optimizers, codecs and memory limits of split training."""

from __future__ import annotations

import threading

import pytest
import torch

from coterie.errors import JobError
from coterie.machine.compute import memory_limit
from coterie.model_split import ModelSize, PartSize, StageMachine, Training
from coterie.split.planning.plan import NotEnoughMemory, plan_split
from coterie.split.training.codecs import BFLOAT16, INT8, decode, encode
from coterie.training.shard_optimizer import check_per_parameter, whole_optimizer
from coterie.types import Layout

LAYOUT = Layout(("a", "b", "c"), ((4000, 8), (8, 4000), (4000, 4000)))
NAMES = "Adadelta Adafactor Adagrad Adam Adamax AdamW ASGD Muon NAdam RAdam RMSprop Rprop SGD"


@pytest.mark.parametrize("name", [name for name in NAMES.split() if hasattr(torch.optim, name)])
def test_the_optimizers_of_torch_can_be_split(name):
    create = getattr(torch.optim, name)
    num_values = check_per_parameter(create, LAYOUT)
    assert (num_values == 0) == (name == "SGD")
    placeholders = whole_optimizer(create, LAYOUT, {})
    placeholders.step()
    values = [value for state in placeholders.state.values() for value in state.values()]
    assert all(value.is_meta or not value.dim() for value in values)


def test_the_state_of_an_optimizer_is_counted():
    def create(parameters):
        return torch.optim.AdamW(parameters, amsgrad=True, fused=True)

    assert check_per_parameter(create, LAYOUT) == 3


class Normalising(torch.optim.SGD):
    def step(self):
        torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1.0)
        super().step()


class CountingInGroup(torch.optim.SGD):
    def step(self):
        self.param_groups[0]["lr"] /= 2
        super().step()


@pytest.mark.parametrize("create", [Normalising, CountingInGroup, torch.optim.SparseAdam])
def test_other_optimizers_are_refused(create):
    with pytest.raises(JobError, match=f"{create.__name__} cannot train a split model"):
        check_per_parameter(create, LAYOUT)


@pytest.mark.parametrize(("codec", "max_fraction"), [(INT8, 0.3), (BFLOAT16, 0.5)])
def test_large_channels_do_not_cost_the_others_their_precision(codec, max_fraction):
    hidden = torch.randn(1, 20, 1000, generator=torch.Generator().manual_seed(0))
    hidden[..., :3] *= 1000
    hidden[:, 0] = 0
    sent = encode(hidden, codec)
    assert sum(tensor.nbytes for tensor in sent.values()) <= max_fraction * hidden.nbytes
    torch.testing.assert_close(decode(sent, "cpu"), hidden, atol=0.02, rtol=0.004)


def test_a_shortage_names_the_longest_examples_that_fit():
    block = PartSize(10**6, 10**6, 10**6, saved_values=10**5)
    size = ModelSize((block,) * 4, block, 100, 100, 16)
    machines = [StageMachine("a", 3 * 10**8, 0, 1e9, 1e9)]
    with pytest.raises(NotEnoughMemory, match="--max-length") as shortage:
        plan_split(size, Training(800, 2000, 8), machines)
    length = int(str(shortage.value).split()[-1])
    plan_split(size, Training(800, length, 8), machines)
    with pytest.raises(NotEnoughMemory):
        plan_split(size, Training(800, length + 64, 8), machines)


def test_freed_memory_is_released_while_a_large_process_computes(monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(memory_limit, "release_freed_memory", released.set)
    with memory_limit.releasing_above(10**15):
        assert not released.wait(0.05)
    with memory_limit.releasing_above(1):
        assert released.wait(60)
