"""On a stand-in for Apple's GPU, language models train and generate as they do on the CPU."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

from coterie.cluster.workers.worker import StageContext
from coterie.llm.models import weight_reader
from coterie.llm.quantization.frozen import freeze
from tests.support.llm import split_generation as generation
from tests.support.llm import split_training as training
from tests.support.llm.generation import tiny
from tests.support.stand_in_gpu import extend_to_new_threads, stand_in_gpu

pytestmark = [pytest.mark.processes, pytest.mark.slow]

root, threads, _small = training.root, training.threads, generation._small


@contextmanager
def on_mps():
    with stand_in_gpu("mps") as patch:
        extend_to_new_threads(patch)
        device = property(lambda _: "mps", lambda *_: None)
        patch.setattr(StageContext, "device", device)
        patch.setattr("coterie.machine.compute.device_speed.GPU_TOKENS", 8)
        # A tensor of the stand-in cannot also be a FrozenWeight, so weights keep 32 bits.
        patch.setattr(weight_reader, "freeze", lambda w, bits, *rest: freeze(w, 32, *rest))
        yield


@pytest.mark.parametrize("split", [{}, {"stages": 2}])
def test_training(root, threads, split):
    expected = training.train(root, {"lora": 2})
    with on_mps():
        found = training.train(root, {"lora": 2, **split})
    training.assert_same_run(found, expected)


def test_generation_in_stages(tmp_path):
    cluster = generation.Cluster(generation.saved(tmp_path), "ab")
    greedy = generation.REQUESTS[-1:]  # A GPU draws other random numbers than the CPU.
    with on_mps(), cluster.running(num_stages=2):
        found = generation.generate(cluster.engine, greedy)
    generation.check(found, tiny("llama"), greedy)
