"""Parts of a batch pass all stages, several at a time."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace

import numpy as np
import torch

from coterie.cluster.workers.wire import Message
from coterie.data.samples.arrays import TensorSpec
from coterie.serving.inputs.preprocessing import Preprocessing
from coterie.serving.models.torch_model import TorchModel
from coterie.serving.stages.pipeline import StagedModel, Stages


def test_parts_follow_one_another_and_come_back_in_order():
    num_open, most_open = 0, 0

    async def double(name, request, tickets):
        nonlocal num_open, most_open
        num_open += 1
        most_open = max(most_open, num_open)
        (values,) = request.tensors.values()
        await asyncio.sleep(0.001 * float(values[0]))  # the first part takes longest
        num_open -= 1
        return Message(tensors={"output": 2 * values})

    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    preprocessing = Preprocessing((), lambda inputs: torch.from_numpy(inputs["input"]))
    outputs = (TensorSpec("output", "FP32", (-1, 1)),)
    outline = TorchModel("x", "1", torch.nn.Identity(), None, preprocessing, outputs)
    model = StagedModel(
        outline,
        Stages([SimpleNamespace(call=double, is_local=True, is_lost=False)] * 2, None),
        loop,
    )
    answered = model.predict({"input": np.array([[9.0], [5.0], [1.0]], np.float32)})
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    assert answered["output"].tolist() == [[36], [20], [4]]
    assert most_open == 2
