"""Quantized matrices use a fused kernel only if it is right and faster than their expansion."""

import itertools
import weakref

import pytest
import tiny_llama
import torch
import torch.nn.functional as F
from torch import nn

from coterie.llm.generation.engine import Engine
from coterie.llm.generation.request import Request
from coterie.llm.quantization import gpu_kernels
from coterie.llm.quantization.frozen import freeze, frozen_weight
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.llm.quantization.integer_rounding import round_matrix
from coterie.llm.quantization.quantized_matrix import ScaledCodes
from coterie.serving.loading.load import load_trained
from coterie.serving.loading.load_engine import load_engine
from coterie.serving.loading.source import Source
from tests.support.emulated_cuda import CARDS

CUDA = torch.device("cuda")
MEASURE = gpu_kernels._time_s.__wrapped__  # The emulated GPU replaces it.


def set_times(monkeypatch, kernel_s, expansion_s):
    times = itertools.cycle([kernel_s, expansion_s])
    monkeypatch.setattr(gpu_kernels, "_time_s", lambda *args: 0 * MEASURE(*args) + next(times))
    monkeypatch.setattr(gpu_kernels, "_is_faster", {})
    monkeypatch.setattr(gpu_kernels, "TIMED_CALLS", {1: 1})


@pytest.fixture
def kernels(gpu, monkeypatch):
    torch.manual_seed(0)
    set_times(monkeypatch, 1, 2)


def multiplied(matrix, dtype=torch.bfloat16):
    """Check a product with the matrix on the GPU, and return its weight."""
    values = torch.cat([*matrix.slices(torch.float32)]).cpu()
    rows = torch.randn(2, 3, values.shape[1]).to(CUDA, dtype)
    weight = frozen_weight([matrix.to(CUDA)], values.shape, rows)
    gpu_kernels.use_gpu_kernels(nn.ParameterList([weight]))
    found, expected = F.linear(rows, weight), rows.cpu().float() @ values.T
    tolerance = 1e-5 if dtype == torch.float32 else 0.02
    assert (found.cpu() - expected).abs().max() < tolerance * expected.abs().max()
    rows[1] *= 1000
    assert F.linear(rows, weight)[0].equal(found[0])
    assert F.linear(rows[:0], weight).shape == (0, 3, len(values))
    return weight


@pytest.mark.parametrize(("card", "dtype"), [("4090", torch.bfloat16), ("Mac", torch.float32)])
@pytest.mark.parametrize("is_symmetric", [True, False])
@pytest.mark.parametrize("bits", [4, 8])
@pytest.mark.parametrize("size", [16, 32])
def test_packed_integers_replace_the_original_and_restore_it(
    gpu, kernels, size, bits, is_symmetric, card, dtype
):
    gpu.configure(**CARDS[card])
    blocks = (37, 96 // size)
    others = () if is_symmetric else (torch.randint(2**bits, blocks).byte(), torch.randn(blocks))
    others += () if is_symmetric else (torch.tensor([70, 2]), 100 * torch.randn(37, 2))
    codes = torch.randint(256, (*blocks, size * bits // 8)).byte()
    matrix = IntegerMatrix(bits, codes, torch.randn(blocks).half(), *others).to(CUDA)
    weight, values, original = multiplied(matrix, dtype), matrix.dense(), weakref.ref(matrix.codes)
    del matrix
    assert weight.matrices[0].kernel
    assert original() is None
    assert weight.dense().equal(values.to(dtype))


@pytest.mark.parametrize("fault", ["missing", "wrong", "slow"])
def test_a_poor_kernel_is_not_used(kernels, monkeypatch, fault):
    if fault == "missing":
        monkeypatch.delattr(torch, "_convert_weight_to_int4pack")
    elif fault == "wrong":
        pack = torch._convert_weight_to_int4pack
        monkeypatch.setattr(torch, "_convert_weight_to_int4pack", lambda c, n: pack(c ^ 1, n))
    else:
        set_times(monkeypatch, 2, 1)
    assert multiplied(round_matrix(torch.randn(32, 64), 4)).matrices[0].kernel is None


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "width", "has_kernel"), [(4, 128, 1), (4, 96, 0), (8, 128, 0)])
def test_runs_in_nf4_use_bitsandbytes(kernels, monkeypatch, bits, width, has_kernel):
    monkeypatch.setattr("coterie.llm.quantization.frozen.GPU_SLICE_VALUES", 16 * width)
    (matrix,) = freeze(torch.randn(40, width), bits, torch.bfloat16, CUDA).matrices
    assert bool(multiplied(matrix).matrices[0].kernel) == has_kernel


@pytest.mark.parametrize("kind", ["nf4", "fp4"])
def test_checkpoints_in_nf4_use_bitsandbytes(kernels, kind):
    from bitsandbytes.functional import get_4bit_type

    table, codes = get_4bit_type(kind, device="cpu"), torch.randint(256, (40, 64)).byte()
    matrix = ScaledCodes(codes, torch.cartesian_prod(table, table), torch.rand(40, 2), (1, 64))
    assert bool(multiplied(matrix).matrices[0].kernel) == (kind == "nf4")


@pytest.mark.slow
def test_a_gpu_generates_with_the_values_of_a_cpu(kernels, tmp_path):
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1}
    tiny_llama.save_llama(tmp_path, **sizes, tie_word_embeddings=True)
    engine = load_engine(tmp_path, device="cuda", bits=4)
    assert engine.path == "packed"
    assert [*engine.stream(Request((5, 6, 7, 8), max_tokens=2))][-1].finish_reason
    on_cpu = load_trained(Source.find(tmp_path), device="cpu", bits=4).module
    for name in ("lm_head.weight", "model.layers.0.mlp.up_proj.weight"):
        weight = engine.module.get_parameter(name)
        assert weight.matrices[0].kernel
        assert weight.dense().cpu().equal(on_cpu.get_parameter(name).dense().to(weight.dtype))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("card", "stored", "remedy"),
    [
        ("T4", torch.bfloat16, "without --bits"),
        ("4090", torch.float16, ""),
        ("4090", torch.float32, "COTERIE_PRECISION=bfloat16"),
        ("Mac", torch.float32, ""),
    ],
)
def test_expanded_weights_are_reported_once(gpu, kernels, tmp_path, caplog, card, stored, remedy):
    gpu.configure(**CARDS[card])
    tiny_llama.llama(num_hidden_layers=1).to(stored).save_pretrained(tmp_path)
    model = load_trained(Source.find(tmp_path), device="cuda", bits=4).module
    Engine(model, None).generate([Request((5, 6), max_tokens=2)])
    warnings = [each.message for each in caplog.records if each.name == "coterie.serving"]
    assert [remedy in each and "slow" in each for each in warnings] == [True] * bool(remedy)


def test_a_matrix_of_several_slices_is_multiplied_on_a_mac(gpu, monkeypatch):
    gpu.configure(**CARDS["Mac"])
    monkeypatch.setattr("coterie.llm.quantization.frozen.GPU_SLICE_VALUES", 16 * 8)
    values, rows = torch.randn(40, 8).bfloat16(), torch.randn(3, 8, device=CUDA).requires_grad_()
    found = F.linear(rows, freeze(values, 16, torch.float32, CUDA))
    found.sum().backward()
    torch.testing.assert_close(found.cpu(), rows.cpu() @ values.float().T)
    torch.testing.assert_close(rows.grad.cpu()[0], values.float().sum(0))
