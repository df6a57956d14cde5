"""AdamW in 8 bits takes the steps of bitsandbytes, and its state stays compact when it moves."""

import copy
import subprocess
import sys

import pytest
import torch
from torch import nn

from coterie.llm.models.compact_state import mark_compact
from coterie.training import optimizer_8bit
from coterie.training.optimizer_8bit import AdamW8bit
from coterie.training.serialization import pack_state, unpack_state
from coterie.training.step_scaling import StepScale, can_scale_steps, scaled_step

bitsandbytes = pytest.importorskip("bitsandbytes")

SETTINGS = {"lr": 0.01, "betas": (0.8, 0.99), "eps": 1e-6, "weight_decay": 0.1}
# Only on CPUs with bfloat16 does the library look for a kernel on the Hub.
IMPORT_WITH_BFLOAT16 = """
import ctypes
ctypes.CDLL.has_avx512bf16_cpu = staticmethod(lambda: True)
from coterie.machine.dependencies.hub_kernels import without_hub_kernels
with without_hub_kernels():
    import bitsandbytes
assert bitsandbytes.functional.has_avx512bf16()
"""


def marked_model():
    torch.manual_seed(0)
    model = nn.ModuleDict({"table": nn.Embedding(100, 50), "linear": nn.Linear(50, 101)})
    mark_compact([model])
    return model


def set_gradients(model, seed):
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        parameter.grad = torch.randn(parameter.shape, generator=generator)


def train(model, optimizers, seeds):
    for seed in seeds:
        set_gradients(model, seed)
        for optimizer in optimizers:
            optimizer.step()


def test_matrices_follow_bitsandbytes_and_the_rest_follows_pytorch(monkeypatch):
    monkeypatch.setattr(optimizer_8bit, "CPU_SLAB", 2048)  # The last slab ends within a block.
    model, expected = marked_model(), marked_model()
    train(model, [AdamW8bit(model.parameters(), **SETTINGS)], range(5))
    peers = [
        bitsandbytes.optim.AdamW8bit([expected.linear.weight], **SETTINGS),
        torch.optim.AdamW([expected.table.weight, expected.linear.bias], **SETTINGS),
    ]
    train(expected, peers, range(5))
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


def test_a_loaded_state_stays_in_8_bits_and_continues_exactly():
    model, resumed = marked_model(), marked_model()
    first, second = AdamW8bit(model.parameters(), **SETTINGS), AdamW8bit(resumed.parameters())
    train(model, [first], range(3))
    resumed.load_state_dict(model.state_dict())
    second.load_state_dict(unpack_state(pack_state(first.state_dict())))
    state = second.state[resumed.linear.weight]
    assert (state["codes_1"].dtype, state["codes_2"].dtype) == (torch.uint8, torch.uint8)
    train(model, [first], range(3, 6))
    train(resumed, [second], range(3, 6))
    torch.testing.assert_close(resumed.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_scaled_steps_move_the_model_as_with_32_bits():
    moves = []
    for kind in (AdamW8bit, torch.optim.AdamW):
        model = marked_model()
        before = copy.deepcopy(model.linear.weight)
        optimizer = kind(model.parameters(), **SETTINGS)
        assert can_scale_steps(optimizer)
        for step in range(20):
            set_gradients(model, step)
            with scaled_step(optimizer, StepScale(3.0, 0.5, 1.5, 3 * step)):
                optimizer.step()
        moves.append((model.linear.weight - before).detach())
    assert (moves[0] - moves[1]).norm() < 0.05 * moves[1].norm()


@pytest.mark.slow
@pytest.mark.processes
def test_the_library_does_not_advise_a_kernel_from_the_hub():
    command = [sys.executable, "-c", IMPORT_WITH_BFLOAT16]
    ended = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "gemm_4bit" not in ended.stderr
