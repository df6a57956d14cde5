"""Exports open without Coterie and answer as the model does."""

from __future__ import annotations

import json

import numpy as np
import onnxruntime
import pytest
import torch
from safetensors.torch import load_file

from coterie.errors import JobError
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.exports.export import check_export, export_model
from coterie.serving.inputs.made_up_inputs import Cases
from coterie.serving.loading.open import open_model

ROWS = torch.arange(8.0).reshape(2, 1, 2, 2)


@pytest.mark.slow
def test_exports(train):
    import shelf

    model = open_model(train(), device="cpu")
    expected = model.module(ROWS).detach()
    plain = shelf.model()
    plain.load_state_dict(
        load_file(export_model(model, "safetensors", model_path("w.safetensors")).path)
    )
    program = torch.export.load(str(export_model(model, "torch-export", model_path("p.pt2")).path))
    session = onnxruntime.InferenceSession(export_model(model, "onnx", model_path("o.onnx")).path)
    found = [
        plain(ROWS),
        program.module()(ROWS),
        torch.from_numpy(session.run(None, {"input": ROWS.numpy()})[0]),
    ]
    assert all(torch.allclose(each, expected, atol=1e-5) for each in found)
    described = json.loads(model_path("o.json").read_text())
    assert described["inputs"] == [{"name": "input", "datatype": "FP32", "shape": [-1, 1, 2, 2]}]


def model_path(name):
    from pathlib import Path

    return Path("out", name)


class Branches(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 3)

    def forward(self, inputs):
        return self.layer(inputs) if inputs.sum() > 0 else self.layer(-inputs)


class WithNumbers(Branches):
    def forward(self, inputs):
        return {"scores": self.layer(inputs), "count": inputs.shape[0], "temperature": 1.5}


def test_an_export_omits_python_numbers(weights_file):
    from safetensors.torch import save_file

    save_file(WithNumbers().state_dict(), weights_file)
    model = open_model(weights_file, model=WithNumbers(), device="cpu")
    exported = export_model(model, "torch-export", weights_file.with_name("p.pt2"))
    found = torch.export.load(exported.path).module()(ROWS.flatten(1))
    assert torch.allclose(found, model.module(ROWS.flatten(1))["scores"])
    outputs = json.loads(exported.description.read_text())["outputs"]
    assert [each["name"] for each in outputs] == ["scores"]
    assert "count, temperature" in exported.notes[-1]


def test_what_cannot_be_traced_leaves_earlier_files(weights_file):
    from safetensors.torch import save_file

    save_file(Branches().state_dict(), weights_file)
    model = open_model(weights_file, model=Branches(), device="cpu")
    earlier = weights_file.with_name("p.pt2")
    earlier.write_bytes(b"earlier")
    with pytest.raises(JobError, match="--to safetensors"):
        export_model(model, "torch-export", earlier)
    assert earlier.read_bytes() == b"earlier"
    assert np.asarray([*earlier.parent.glob(".*partial")]).size == 0


class Window(torch.nn.Module):
    """Reads only the end of a long series."""

    def __init__(self, size, axis=2):
        super().__init__()
        self.size, self.axis, self.conv = size, axis, torch.nn.Conv2d(1, 2, 1)

    def forward(self, inputs):
        if inputs.shape[self.axis] > self.size:
            inputs = inputs.narrow(self.axis, 0, 1)
        return self.conv(inputs).mean((2, 3))


class Recurrent(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.cell = torch.nn.Linear(3, 3)

    def forward(self, inputs):
        state = inputs[:, 0]
        for step in range(1, inputs.shape[1]):
            state = self.cell(state + inputs[:, step]) if step < 4 else state
        return state


class OneSize(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Conv1d(1, 1, 1), torch.nn.Flatten(), torch.nn.Linear(32, 2))


def opened(module, folder, **use):
    from safetensors.torch import save_file

    save_file(module.state_dict(), folder / "net.safetensors")
    return open_model(folder / "net.safetensors", model=module, device="cpu", use=use)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "size", "axis"), [("onnx", 100, 3), ("torch-export", 2000, 2), ("torch-export", 40, 0)]
)
def test_a_branch_on_the_size_of_any_axis_is_refused(tmp_path, kind, size, axis):
    with pytest.raises(JobError, match=r"The export (differs|fails)"):
        export_model(opened(Window(size, axis), tmp_path), kind, tmp_path / "net.out")
    assert not (tmp_path / "net.out").exists()


def test_a_loop_over_the_length_is_exported_only_for_a_given_shape(tmp_path):
    with pytest.raises(JobError, match="--use shape"):
        export_model(opened(Recurrent(), tmp_path, shape=[-1, 3]), "torch-export", tmp_path / "a")
    model = opened(Recurrent(), tmp_path, shape=[6, 3])
    program = torch.export.load(export_model(model, "torch-export", tmp_path / "a.pt2").path)
    inputs = torch.randn(4, 6, 3)
    assert torch.allclose(program.module()(inputs), model.module(inputs), atol=1e-6)


def test_the_description_has_the_sizes_that_work(tmp_path):
    def described(module):
        exported = export_model(opened(module, tmp_path), "torch-export", tmp_path / "net.pt2")
        found = json.loads(exported.description.read_text())
        return found["inputs"][0]["shape"], found["checked_sizes"]["input"]

    assert described(OneSize()) == ([-1, 1, 32], [[1, 16], [1, 1], [32, 32]])
    assert described(torch.nn.Conv1d(1, 1, 3)) == ([-1, 1, -1], [[1, 16], [1, 1], [7, 1025]])


def test_a_file_that_is_wrong_only_for_other_tokens_or_padding_is_refused():
    class Mean(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.table = torch.nn.Embedding(9, 2)

        def forward(self, ids, mask):
            return (self.table(ids) * mask[..., None]).sum(1)

    names = "input_ids", "attention_mask"
    inputs = [InputTensor(name=name, datatype="INT64", shape=(-1,)) for name in names]
    module = Mean()
    _, case = Cases.find(module, Signature(inputs=inputs))
    assert check_export(lambda given: [module(*given.values())], case, ()).largest_difference == 0
    for frozen in names:
        ones = {frozen: torch.ones_like(case.inputs[frozen])}
        with pytest.raises(JobError, match="differs"):
            check_export(lambda given, ones=ones: [module(*{**given, **ones}.values())], case, ())
