"""A plan stores the optimizer's state in 8 bits only where that avoids a split or a refusal."""

from dataclasses import replace

import pytest

from coterie.capacity import model_plan
from coterie.capacity.model_plan import ModelPlan
from coterie.llm.training.step_memory import Shards, StageMode, gpu_training_bytes
from coterie.model_split import Training
from tests.support.split_plans import BLOCK, MODEL, machines

SIZE = replace(MODEL, blocks=(replace(BLOCK, compact_params=BLOCK.params),) * 24)
FULL = Training(1024, 128, 8, trains_all=True)  # It takes 27 GB with 32 bits, and 18 GB with 8.
MISSING = "Install bitsandbytes."


def planned(monkeypatch, *memory_gb, gpu_bits=16, num_stages=None, work=FULL, obstacle=""):
    monkeypatch.setattr(model_plan, "obstacle_to_8_bits", lambda: obstacle)
    return ModelPlan.of(SIZE, work, machines(*memory_gb, gpu_bits=gpu_bits), num_stages)


@pytest.mark.parametrize(
    ("memory_gb", "options", "bits"),
    [
        ((32,), {}, 32),
        ((22,), {}, 8),
        ((22,), {"gpu_bits": 0}, 8),
        ((32,), {"gpu_bits": 0}, 32),
        ((36, 36), {}, 8),  # Each agent also keeps the vectors that it exchanges.
        ((36, 36), {"num_stages": 2}, 32),
        ((36, 36), {"obstacle": MISSING}, 32),
        ((18, 18), {}, 32),
        ((12, 12), {}, 8),
        ((6,), {"work": replace(FULL, trains_all=False)}, 32),
    ],
)
def test_the_plan_chooses_and_names_the_bits(monkeypatch, memory_gb, options, bits):
    found = planned(monkeypatch, *memory_gb, **options)
    assert (found.as_dict()["fits"], found.as_dict()["optimizer_bits"]) == (True, bits)
    assert ("in 8 bits, which saves 9.6 GB" in " ".join(found.lines())) == (bits == 8)


def test_a_step_of_long_examples_has_room_for_the_gradients_of_its_first_micro_batch():
    def peak_bytes(step_tokens, longest_tokens):
        work = Training(step_tokens, longest_tokens, 2, trains_all=True, is_optimizer_fused=True)
        mode = StageMode(32, num_tokens=256, gpu_bits=16)
        return gpu_training_bytes(Shards(SIZE, has_ends=True), work, mode)[0, -1]

    assert peak_bytes(200, 100) < peak_bytes(200, 250) == peak_bytes(500, 250)


def test_a_refusal_names_the_library_only_if_it_would_help(monkeypatch):
    assert MISSING in str(planned(monkeypatch, 22, obstacle=MISSING).result)
    assert MISSING not in str(planned(monkeypatch, 12, obstacle=MISSING).result)


def test_a_refusal_asks_only_for_the_memory_that_8_bits_lack(monkeypatch):
    shortage = planned(monkeypatch, 12).result
    assert "8 bits" in str(shortage)
    assert planned(monkeypatch, 12 + shortage.missing_bytes / 1e9).as_dict()["fits"]
