"""The cards that are planned for LoRA on a model with 7.6 billion parameters."""

import pytest

from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.models.size import model_size
from coterie.machine.compute.memory_limit import share_bytes
from coterie.model_split import StageMachine, Training
from coterie.split.planning.memory import fits_whole
from coterie.split.planning.plan import NotEnoughMemory, plan_split
from tests.libraries.families import sizes, transformers


@pytest.fixture(scope="module")
def size(tmp_path_factory):
    folder = tmp_path_factory.mktemp("7b")
    config = transformers.Qwen2Config(**sizes(3584, 18944, 28, 28, 4, 152064), dtype="bfloat16")
    config.save_pretrained(folder)
    return model_size(ModelSource.named(str(folder)), LoraSpec())


def card(gib):
    return StageMachine("gpu", share_bytes(None, int(gib * 2**30), 1), 0, 5e13, 5e11, gpu_bits=16)


def test_the_whole_model_is_planned_for_20_gib(size):
    work = Training(8 * 1024, 1024, 8)
    assert [fits_whole(size, work, card(gib).memory_bytes, 16) for gib in (16, 20)] == [False, True]
    (stage,) = plan_split(size, work, [card(20)]).stages
    assert (stage.bits, stage.recomputes) == (16, True)
    assert not plan_split(size, work, [card(40)]).stages[0].recomputes


def test_4_bits_are_planned_for_10_gib(size):
    work = Training(8 * 1024, 1024, 8, bits=4)
    assert plan_split(size, work, [card(10)]).stages[0].bits == 4
    with pytest.raises(NotEnoughMemory):
        plan_split(size, work, [card(6)])
