"""The emulated GPU follows the rules of CUDA on which the other tests rely."""

import pytest
import torch

from coterie.machine.dependencies.torch_internals import int4_product
from tests.support.emulated_cuda import CARDS


def test_it_counts_launches_waits_and_bytes(gpu):
    with gpu.count() as counts:
        doubled = torch.ones(256).cuda() * 2
        assert doubled.view(16, 16).cpu().sum() == 512
    assert (counts.launches, counts.waits, counts.peak_bytes) == (1, 2, 2048)
    assert (counts.to_device_bytes, counts.to_host_bytes) == (1024, 1024)
    assert all(__file__ in place for place in counts.places)


def test_it_refuses_what_a_gpu_refuses(gpu):
    gpu.configure(mib=64, no_float64=True)
    ones = torch.ones(2, device="cuda")
    with pytest.raises(RuntimeError, match="same device"):
        ones + torch.ones(2)
    with pytest.raises(TypeError, match="numpy"):
        ones.numpy()
    with pytest.raises(TypeError, match="float64"):
        ones.double()
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(65 << 20, dtype=torch.uint8, device="cuda")


def test_an_asynchronous_copy_reaches_the_host_at_the_next_wait(gpu):
    ones = torch.ones(4, device="cuda")
    with gpu.count() as counts:
        first = ones.to("cpu", non_blocking=True)
        event = torch.cuda.Event()
        event.record()
        second = torch.empty(4, pin_memory=True).copy_(ones, non_blocking=True)
    assert counts.waits == 0
    assert first.is_pinned()
    assert first.isnan().all()
    event.synchronize()
    assert first.tolist() == [1] * 4
    assert second.isnan().all()
    torch.cuda.current_stream().synchronize()
    assert second.tolist() == [1] * 4


def test_a_copy_to_pageable_memory_always_waits(gpu):
    ones = torch.ones(4, device="cuda")
    with gpu.count() as counts:
        assert torch.empty(4).copy_(ones, non_blocking=True).tolist() == [1] * 4
    assert counts.waits == 1


def test_pinned_memory_must_not_change_while_it_is_copied(gpu):
    buffer = torch.ones(4).pin_memory()
    with torch.cuda.stream(torch.cuda.Stream()):
        buffer.to("cuda", non_blocking=True).record_stream(torch.cuda.current_stream())
    buffer.zero_()
    with pytest.raises(RuntimeError, match="Pinned memory changed"):
        torch.accelerator.synchronize()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_mixed_precision_gives_the_gradients_of_the_cpu(gpu, dtype):
    model, inputs = torch.nn.Linear(8, 4), torch.randn(16, 8)
    (expected,) = torch.autograd.grad(model(inputs).square().mean(), model.weight)
    with torch.autocast("cuda", dtype):
        outputs = model.cuda()(inputs.cuda())
    outputs.float().square().mean().backward()
    assert outputs.dtype == dtype
    torch.testing.assert_close(model.weight.grad.cpu(), expected, atol=0.02, rtol=0)


def test_softmax_widens_float16_in_both_directions(gpu):
    scores = torch.tensor([0.0, 0.0], dtype=torch.float16, device="cuda", requires_grad=True)
    scores.softmax(0, dtype=torch.float32)[0].backward()
    assert scores.grad.tolist() == [0.25, -0.25]


def test_an_older_card_lacks_bfloat16(gpu):
    assert torch.cuda.is_bf16_supported(including_emulation=False)
    gpu.configure(major=7)
    assert not torch.cuda.is_bf16_supported(including_emulation=False)


@pytest.mark.parametrize(
    ("card", "dtype", "num_keys", "head_size", "expected"),
    [
        ("4090", torch.bfloat16, 1, 8, {"fused": 1}),
        ("4090", torch.float32, 1, 8, {"math": 1}),
        ("4090", torch.float32, 2, 6, {"math": 1}),
        ("4090 on Windows", torch.bfloat16, 1, 8, {"math": 1}),
        ("T4", torch.float16, 2, 8, {"fused": 1}),
        ("T4", torch.bfloat16, 2, 8, {"math": 1}),
        ("H100", torch.bfloat16, 1, 24, {"fused": 1, "plan": 1}),
        ("Mac", torch.bfloat16, 2, 8, {"math": 1}),
    ],
)
def test_attention_has_the_limits_of_the_card(gpu, card, dtype, num_keys, head_size, expected):
    gpu.configure(**CARDS[card])
    query = torch.ones(1, 2, 3, head_size, dtype=dtype, device="cuda", requires_grad=True)
    keys = query[:, :num_keys]
    with gpu.count() as counts:
        torch.nn.functional.scaled_dot_product_attention(query, keys, keys, enable_gqa=True)
    assert counts.attention == expected


@pytest.mark.parametrize(
    ("card", "dtype", "block_size", "problem"),
    [
        ("T4", torch.bfloat16, 32, "symbol not found"),
        ("4090", torch.float16, 32, "bfloat16"),
        ("Mac", torch.float16, 16, "blocks of 32"),
    ],
)
def test_the_4_bit_kernel_has_the_limits_of_the_card(gpu, card, dtype, block_size, problem):
    gpu.configure(**CARDS[card])
    rows = torch.ones(1, 32, dtype=dtype, device="cuda")
    codes, scales = rows.new_ones(16, 16).byte(), rows.new_ones(32 // block_size, 16, 2)
    with pytest.raises(RuntimeError, match=problem):
        int4_product(codes, block_size)(rows, scales)


def test_a_mac_loses_a_product_whose_output_is_a_slice(gpu):
    gpu.configure(**CARDS["Mac"])
    ones = torch.ones(2, 2, device="cuda")
    assert torch.mm(ones, ones, out=ones.new_zeros(2, 2)).eq(2).all()
    assert torch.mm(ones, ones, out=ones.new_zeros(2, 4)[:, :2]).isnan().all()
