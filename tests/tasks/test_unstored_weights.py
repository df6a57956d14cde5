"""A run notices when the user's code loads other weights than those that it was trained with."""

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import coterie
from coterie.errors import CheckpointError, CoterieError
from coterie.runs.contents import differing_parts
from coterie.tasks.unstored_weights import (
    check_resumed,
    check_unstored,
    pin_unstored,
    summarize_unstored,
)

BASE = None
INPUTS = torch.eye(4)


@pytest.fixture(autouse=True)
def _with_base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    replace_base()


def replace_base():
    save_file(nn.Linear(4, 4).state_dict(), "base.safetensors")


def load_base():
    base = nn.Linear(4, 4).requires_grad_(False)
    base.load_state_dict(load_file("base.safetensors"))
    return base


class InList(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.parts = [SimpleNamespace(base=load_base())]

    def forward(self, inputs):
        return super().forward(self.parts[0].base(inputs))


class Filtered(nn.Sequential):
    def __init__(self):
        super().__init__(load_base(), nn.Linear(4, 2))

    def state_dict(self, **options):
        return self[1].state_dict(**options)


class InGlobal(nn.Module):
    def __init__(self):
        super().__init__()
        globals()["BASE"] = load_base()

    def forward(self, inputs):
        return BASE(inputs)


class InBuffer(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("table", load_base().weight.data, persistent=False)

    def forward(self, inputs):
        return inputs @ self.table


def check(model, pinned):
    return check_unstored(model, pinned, lambda: model(INPUTS))


@pytest.mark.parametrize("build", [InList, Filtered, InGlobal])
def test_other_base_weights_are_refused(build):
    pinned = pin_unstored(build())
    assert check(build(), pinned) == ""
    replace_base()
    with pytest.raises(CheckpointError, match="weight"):
        check(build(), pinned)


def test_a_buffer_may_be_rounded_but_not_replaced():
    pinned = pin_unstored(InBuffer().bfloat16())
    assert check(InBuffer(), pinned) == ""
    replace_base()
    with pytest.raises(CheckpointError, match="values of table"):
        check(InBuffer(), pinned)


class Shuffled(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.order = torch.randperm(4)
        self.scratch = torch.rand(4, 4)

    def forward(self, inputs):
        self.scratch.copy_(inputs)
        return super().forward(self.scratch[:, self.order])


def test_a_changed_tensor_is_refused_only_if_the_outputs_depend_on_it():
    pinned = pin_unstored(model := Shuffled())
    model.scratch += 1
    assert check(model, pinned) == ""
    model.order = order = model.order.flip(0)
    expected = order.tolist()
    with pytest.raises(CheckpointError, match="values of order are"):
        check(model, pinned)
    assert model.order.tolist() == expected


def test_weights_that_the_model_does_not_read_may_change():
    model = nn.Linear(4, 2)
    model.teachers = [nn.Linear(4, 2)]
    pinned = pin_unstored(model)
    model.teachers[0].reset_parameters()
    assert (len(pinned), check(model, pinned)) == (2, "")


def test_a_run_neither_opens_nor_resumes_with_another_base():
    data = torch.utils.data.TensorDataset(INPUTS, torch.arange(4) % 2)
    task = coterie.Supervised("run", InList, data, data)
    train = partial(coterie.train, task, partial(torch.optim.SGD, lr=0.1), 2, root=".", show=bool)
    folder = train({"steps": 1}).folder
    train({"steps": 2}, resume=folder)
    coterie.load(folder, model=InList)
    replace_base()
    with pytest.raises(CoterieError, match=r"parts\.0\.base\.weight"):
        train({"steps": 3}, resume=folder)
    with pytest.raises(CheckpointError, match=r"parts\.0\.base\.weight"):
        coterie.load(folder, model=InList)


def test_a_script_does_not_resume_with_another_base():
    def pins(model):
        return {"processor_files": {}, "unstored_weights": pin_unstored(model)}

    before = pins(InList())
    model = InList()
    assert not check_resumed(model, before, pins(model), None)
    replace_base()
    model = InList()
    with pytest.raises(CheckpointError, match=r"parts\.0\.base\.weight"):
        check_resumed(model, before, pins(model), None)


def test_machines_compare_every_value_of_a_base():
    model = nn.Linear(1, 1)
    model.hidden = [nn.Embedding(1000, 100)]
    before = summarize_unstored(model)
    model.hidden[0].weight.data[7, 1] += 0.1
    assert differing_parts(before, summarize_unstored(model)) == ["its float32 weights (1)"]


def test_a_federation_does_not_resume_with_another_base():
    data = torch.utils.data.TensorDataset(torch.randn(32, 4), torch.arange(32) % 2)
    task = coterie.Supervised("run", InList, data, data)
    federate = partial(coterie.federate, task, torch.optim.SGD, 2, guests=2, show=bool)
    folder = federate({"rounds": 1}).folder
    federate({"rounds": 2}, resume=folder)
    replace_base()
    with pytest.raises(CoterieError, match=r"parts\.0\.base\.weight"):
        federate({"rounds": 3}, resume=folder)
