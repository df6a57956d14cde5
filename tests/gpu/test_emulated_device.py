"""The emulated GPU follows the rules of CUDA on which the other tests rely."""

import pytest
import torch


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


def test_an_older_card_lacks_bfloat16(gpu):
    assert torch.cuda.is_bf16_supported(including_emulation=False)
    gpu.configure(major=7)
    assert not torch.cuda.is_bf16_supported(including_emulation=False)
