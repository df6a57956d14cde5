"""The emulated GPU orders its streams as CUDA does, and prices their work."""

import pytest
import torch
import torch.nn.functional as F
from torch.nn.attention.varlen import varlen_attn

from tests.support.emulated_cuda import CARDS


@pytest.fixture
def side(gpu):
    yield torch.cuda.Stream()
    torch.cuda.synchronize()


def test_reading_what_another_stream_writes_needs_an_event(side):
    with torch.cuda.stream(side):
        values = torch.ones(4, device="cuda")
    values.record_stream(torch.cuda.current_stream())
    with pytest.raises(RuntimeError, match="No event orders `mul` on stream 0 after a write"):
        values * 2
    torch.cuda.current_stream().wait_stream(side)
    assert (values * 2).tolist() == [2] * 4


def test_overwriting_what_another_stream_reads_needs_an_event(side):
    values = torch.ones(4, device="cuda")
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        values[:2].to("cpu", non_blocking=True)
    values[2:].zero_()
    with pytest.raises(RuntimeError, match="after a read"):
        values.zero_()
    side.synchronize()
    values.zero_()


def test_a_tensor_that_another_stream_uses_must_not_be_freed(side):
    def use_and_free(records):
        values = torch.ones(4, device="cuda")
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            values.sum()
        if records:
            values.record_stream(side)
        del values
        torch.ones(1, device="cuda")

    use_and_free(records=True)
    with pytest.raises(RuntimeError, match="Call record_stream"):
        use_and_free(records=False)


def test_only_a_wait_for_the_last_kernel_is_a_stall(gpu):
    matrix = torch.ones(4, 4, device="cuda")
    with gpu.count() as late:
        matrix @ matrix
        event = torch.cuda.current_stream().record_event()
        matrix @ matrix
        event.synchronize()
    with gpu.count() as at_once:
        (matrix @ matrix).sum().item()
    assert (late.waits, late.stalls, at_once.waits, at_once.stalls) == (1, 0, 1, 1)


@pytest.mark.parametrize(
    ("card", "dtype", "tflops"),
    [
        ("T4", torch.float32, 8.1),
        ("T4", torch.bfloat16, 8.1),
        ("T4", torch.float16, 65),
        ("4090", torch.float32, 82.6),
        ("4090", torch.bfloat16, 165.2),
    ],
)
def test_a_large_product_takes_the_time_of_the_published_rate(gpu, card, dtype, tflops):
    gpu.configure(**CARDS[card], hollow=True)
    matrix = torch.ones(16384, 16384, dtype=dtype, device="cuda")
    began, ended = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
    with gpu.count() as counts:
        began.record()
        matrix @ matrix
        ended.record()
    assert not ended.query()
    ended.synchronize()
    assert counts.busy_s == pytest.approx(2 * 16384**3 / tflops / 1e12, rel=0.01)
    assert began.elapsed_time(ended) == pytest.approx(1000 * counts.busy_s, rel=0.01)


def test_small_kernels_wait_for_the_host_and_large_ones_for_memory(gpu):
    gpu.configure(**CARDS["T4"], hollow=True)
    small, large = torch.ones(4, device="cuda"), torch.ones(10**9, device="cuda")
    with gpu.count() as of_large:
        large * 2
    torch.cuda.synchronize()
    with gpu.count() as of_small:
        for _ in range(100):
            small * 2
    assert of_large.modelled_s == pytest.approx(8e9 / 320e9, rel=0.01)
    assert of_small.modelled_s == pytest.approx(100 * 10e-6, rel=0.01)
    assert of_small.busy_s < of_small.modelled_s / 4


def test_a_copy_overlaps_kernels_only_on_its_own_stream(gpu, side):
    gpu.configure(**CARDS["T4"], hollow=True)
    matrix, pinned = torch.ones(1024, 1024, device="cuda"), torch.ones(1 << 20, pin_memory=True)

    def modelled_s(stream):
        torch.cuda.synchronize()
        with gpu.count() as counts:
            matrix @ matrix
            with torch.cuda.stream(stream):
                pinned.to("cuda", non_blocking=True)
            torch.cuda.synchronize()
        return counts.modelled_s

    assert modelled_s(side) < 0.6 * modelled_s(torch.cuda.current_stream())


def test_a_hollow_pass_has_the_counts_of_a_computed_one(gpu):
    def counts_of(hollow):
        gpu.configure(hollow=hollow)
        layers = [torch.nn.Conv2d(3, 16, 3), torch.nn.BatchNorm2d(16), torch.nn.MaxPool2d(2)]
        model = torch.nn.Sequential(*layers).to("cuda", memory_format=torch.channels_last)
        images = torch.ones(8, 3, 34, 34, device="cuda")
        with gpu.count() as counts, torch.autocast("cuda", torch.bfloat16):
            model(images).float().square().mean().backward()
        return counts.launches, counts.busy_ns, counts.peak_bytes

    assert counts_of(hollow=True) == pytest.approx(counts_of(hollow=False), rel=0.01)


def test_the_kernels_that_only_gpus_have_give_the_gradients_of_plain_operators(gpu):
    torch.manual_seed(0)
    inputs = [torch.randn(7, heads, 8) for heads in (4, 2, 2)] + [torch.randn(8)]
    on_cpu = [each.half().float().requires_grad_() for each in inputs]
    on_gpu = [each.half().cuda().requires_grad_() for each in inputs]
    examples = zip(*(each.transpose(0, 1).split([3, 4], dim=1) for each in on_cpu[:3]), strict=True)
    parts = [F.scaled_dot_product_attention(*e, is_causal=True, enable_gqa=True) for e in examples]
    F.rms_norm(torch.cat(parts, 1).transpose(0, 1), [8], on_cpu[3], 1e-5).sin().sum().backward()
    starts = torch.tensor([0, 3, 7], dtype=torch.int32).cuda()
    with gpu.count() as counts:
        outputs = varlen_attn(
            *on_gpu[:3], starts, starts, 4, 4, window_size=(-1, 0), enable_gqa=True
        )
        outputs = F.rms_norm(outputs, [8], on_gpu[3], 1e-5)
    outputs.float().sin().sum().backward()
    assert counts.launches == 3  # `varlen_attn` also fills a random state.
    for actual, expected in zip(on_gpu, on_cpu, strict=True):
        torch.testing.assert_close(actual.grad.float().cpu(), expected.grad, atol=0.02, rtol=0.01)
