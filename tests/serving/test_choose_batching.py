"""A response is what the model returns for that request alone, whatever else is waiting."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from coterie.cluster.workers.wire import Message
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.choose_batching import model_batching
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.inputs.choose_preprocessing import TEXTS
from coterie.serving.inputs.made_up_inputs import find_outputs
from coterie.serving.inputs.preprocessing import (
    Preprocessing,
    as_text,
    read_tensors,
    transform_samples,
)
from coterie.serving.models.torch_model import TorchModel, name_outputs
from coterie.serving.outputs import predictions
from coterie.serving.stages.pipeline import StagedModel, Stages, with_batching
from tests.support.asgi import answer_of, ask

PREDICT = "/v1/models/m:predict"


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function, self.sizes = function, []

    def forward(self, x):
        self.sizes.append(len(x))
        return self.function(x)


def opened(function, shape=(5, 3), datatype="FP32", preprocessing=None):
    module = Function(function).eval()
    signature = Signature(inputs=[InputTensor(name="input", datatype=datatype, shape=shape)])
    preprocessing = preprocessing or read_tensors(signature)
    model = TorchModel("m", "1", module, signature, preprocessing, find_outputs(module, signature))
    model = replace(model, batching=model_batching(model))
    module.sizes.clear()
    return model


def ask_together(model, batches, max_batch=64):
    async def run():
        app = ServingApp(model, Limits(max_batch))
        found = await asyncio.gather(*(ask(app, "POST", PREDICT, body) for body in bodies))
        app.close()
        return [each.json["outputs"] for each in found]

    bodies = [{"inputs": batch, "signature_name": "all_outputs"} for batch in batches]
    return asyncio.run(run())


def seeded(make):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return make().eval()


def samples(*sizes):
    generator = torch.Generator().manual_seed(1)
    return [(1 + n) * torch.rand(size, 5, 3, generator=generator) for n, size in enumerate(sizes)]


INDEPENDENT = {
    "gru": seeded(lambda: nn.GRU(3, 4, num_layers=2, batch_first=True)),
    "lstm": seeded(lambda: nn.LSTM(3, 4, num_layers=3, batch_first=True)),
    "batch norm": seeded(lambda: nn.BatchNorm1d(5)),
    "attention": seeded(lambda: nn.TransformerEncoderLayer(3, 1, 8, batch_first=True)),
    "in place": lambda x: x.mul_(2),
    "transposed": lambda x: x.permute(1, 2, 0),
    "boolean": lambda x: {"flag": x[:, 0] > 0.5, "count": x[:, 0].to(torch.uint16)},
}
DEPENDENT = {
    "batch statistics": seeded(lambda: nn.BatchNorm1d(5, track_running_stats=False)),
    "time first": seeded(lambda: nn.GRU(3, 4)),
    "softmax over rows": lambda x: x.softmax(0),
    "slight": lambda x: x + 1e-12 * x.sum(),
    "branch": lambda x: x / 255 if (x > 2).any() else x,
    "batch size": lambda x: x / len(x),
    "flattened": lambda x: x.reshape(-1, 3),
    "pairs": lambda x: x[:, 0] @ x[:, 0].T,
    "constant": lambda x: {"scores": x[:, 0], "limits": torch.tensor([0.25, 0.75])},
    "scalar": lambda x: {"scores": x[:, 0], "mean": x.mean()},
}


@pytest.mark.parametrize("max_batch", [64, 2])
@pytest.mark.parametrize("name", [*INDEPENDENT, *DEPENDENT])
def test_each_client_gets_what_the_model_returns_for_its_request(name, max_batch, caplog):
    function, batches = (INDEPENDENT | DEPENDENT)[name], samples(1, 1, 3)
    model = opened(function)
    found = ask_together(model, [batch.tolist() for batch in batches], max_batch)
    for batch, outputs in zip(batches, found, strict=True):
        with torch.no_grad():
            expected = name_outputs(function(batch))
        outputs = outputs if len(expected) > 1 else {"output": outputs}
        assert outputs.keys() == expected.keys()
        for key, tensor in expected.items():
            assert np.shape(outputs[key]) == tensor.shape
            np.testing.assert_allclose(outputs[key], tensor, atol=1e-5)
    shared = [5] if max_batch == 64 else [2, 2, 1]
    assert model.module.sizes == (shared if name in INDEPENDENT else [1, 1, 3])
    assert ("Each request to m runs alone, because" in caplog.text) == (name in DEPENDENT)


def test_a_squeezed_output_has_its_batch_axis_also_for_one_sample():
    model = opened(lambda x: x.sum(1, keepdim=True).squeeze(), (2,))
    assert ask_together(model, [[[1, 2]]]) == [[3]]
    assert ask_together(model, [[[1, 2]], [[3, 4]]]) == [[3], [7]]
    assert model.module.sizes == [1, 2]


@pytest.mark.parametrize(
    ("function", "expected", "sizes"),
    [
        (lambda x: x.sum(1), [[[2]], [[12]]], [2]),
        (lambda x: x.mean(1), [[[2]], [[4]]], [1, 1]),
        (lambda x: x, [[[[2]]], [[[3], [4], [5]]]], [1, 1]),
    ],
)
def test_texts_share_a_batch_only_if_padding_does_not_show(function, expected, sizes):
    def lengths(text):
        return torch.tensor([[float(len(word))] for word in text.split()])

    padding = Preprocessing(
        TEXTS, lambda inputs: pad_sequence([lengths(as_text(t)) for t in inputs["input"]], True)
    )
    model = opened(function, (-1, 1), preprocessing=padding)
    assert ask_together(model, [["hi"], ["one four three"]]) == expected
    assert model.module.sizes == sizes
    large = answer_of(ServingApp(model, Limits(1)), "POST", PREDICT, {"inputs": ["a", "b c"]})
    assert large.status == (400 if model.outputs[0].shape == (-1, -1, 1) else 200)


def test_tokens_that_are_trimmed_to_the_longest_row_run_alone():
    model = opened(lambda x: x[:, : (x > 0).sum(1).max()].float().mean(1), (4,), "INT64")
    assert ask_together(model, [[[2, 0, 0, 0]], [[1, 1, 1, 1]]]) == [[2], [1]]


def test_models_that_cannot_be_tried_run_alone():
    def molecule(text):
        return torch.tensor([{"C": 12.0, "O": 16.0}[text]])

    picky = opened(lambda x: x, (1,), preprocessing=transform_samples(molecule, "text"))
    assert "fails on a batch of synthetic samples" in picky.batching.obstacle
    assert ask_together(picky, [["C"], ["O"]]) == [[[12]], [[16]]]
    assert "random" in opened(torch.rand_like).batching.obstacle


def test_instances_get_their_own_part_of_an_output_with_another_batch_axis():
    app = ServingApp(opened(lambda x: {"rows": x, "columns": x.T}, (3,)))
    found = answer_of(app, "POST", PREDICT, {"instances": [[1, 2, 3], [4, 5, 6]]}).json
    assert found["predictions"][1] == {"rows": [4, 5, 6], "columns": [4, 5, 6]}


def test_an_output_without_a_batch_axis_belongs_to_a_single_instance_only():
    model = opened(lambda x: {"rows": x, "limits": torch.tensor([0.25, 0.75])}, (1,))
    one = answer_of(ServingApp(model), "POST", PREDICT, {"instances": [[1]]})
    assert one.json["predictions"] == [{"rows": [1], "limits": [0.25, 0.75]}]
    two = answer_of(ServingApp(model), "POST", PREDICT, {"instances": [[1], [2]]})
    assert two.status == 400
    assert '"inputs"' in two.json["error"]


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda x: (x, (2 * x, 3 * x)), [[1], [2]]),
        (lambda x: (x, 0.0), [[1], [2]]),
        (lambda x: {"scores": x, "temperature": 1.5, "layers": [x]}, [[1], [2]]),
        (
            lambda x: {"a": x, "b": x, "temperature": 1.5, "layers": [x]},
            [{"a": [n], "b": [n], "layers_0": [n]} for n in (1, 2)],
        ),
        (lambda x: {"heads": [x, x]}, [{"heads_0": [n], "heads_1": [n]} for n in (1, 2)]),
    ],
)
def test_nested_outputs_do_not_change_the_form_of_v1_predictions(function, expected):
    model = opened(function, (1,))
    found = answer_of(ServingApp(model), "POST", PREDICT, {"instances": [[1], [2]]})
    assert found.json == {"predictions": expected}
    metadata = answer_of(ServingApp(model), "GET", "/v1/models/m/metadata").json["metadata"]
    signatures = metadata["signature_def"]["signature_def"]
    num_outputs = len(expected[0]) if isinstance(expected[0], dict) else 1
    assert len(signatures["serving_default"]["outputs"]) == num_outputs
    assert max(len(each["outputs"]) for each in signatures.values()) == len(model.outputs)


def test_a_list_with_an_entry_for_each_sample_loses_none():
    model = opened(lambda x: [{"boxes": row[row > 0], "total": row.sum()} for row in x], (2,))
    assert ask_together(model, [[[1, -2]]]) == [{"output_0_boxes": [1], "output_0_total": -1}]
    refused = answer_of(ServingApp(model), "POST", PREDICT, {"inputs": [[1, 2], [3, 4]]})
    assert refused.status == 400


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda x: x.T, [{"output": [n, n + 1]} for n in (0, 2, 4)]),
        (lambda x: x - x.mean(0), [{"output": [n, n]} for n in (-2, 0, 2)]),
        (
            lambda x: {"first": x[:, 0], "limits": torch.ones(2)},
            [{"first": n, "limits": [1, 1]} for n in (0, 2, 4)],
        ),
    ],
)
def test_predictions_for_a_file_do_not_depend_on_where_batches_end(function, expected, monkeypatch):
    monkeypatch.setattr(predictions, "BATCH_SIZE", 2)
    rows = np.arange(6, dtype=np.float32).reshape(3, 2)
    assert [*predictions.predict_all(opened(function, (2,)), {"input": rows})] == expected


@pytest.mark.parametrize("name", ["gru", "batch statistics"])
def test_stages_divide_a_batch_only_if_its_rows_are_independent(name):
    function, (batch,) = (INDEPENDENT | DEPENDENT)[name], samples(3)

    class Stage(Function):
        is_local, is_lost = True, False

        async def call(self, command, request, tickets):
            with torch.no_grad():
                return Message(tensors=name_outputs(self(*request.tensors.values())))

    async def predict():
        outline = await with_batching(opened(function), Stages(stages, None))
        staged = StagedModel(outline, Stages(stages, None), asyncio.get_running_loop())
        return await asyncio.to_thread(staged.predict, {"input": batch.numpy()})

    stages = [Stage(nn.Identity()), Stage(function)]
    found = asyncio.run(predict())
    for key, tensor in name_outputs(function(batch)).items():
        np.testing.assert_allclose(found[key], tensor.detach(), atol=1e-5)
    assert stages[0].sizes[-1] == (1 if name in INDEPENDENT else 3)
