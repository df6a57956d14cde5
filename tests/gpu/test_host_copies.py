"""Copies and checksums neither wait for the GPU nor race with it."""

import pytest
import torch
from torch import nn

from coterie.machine.compute import host_copies
from coterie.training import checksums
from coterie.training.checksums import digest_of
from coterie.training.model_digest import model_digest


def test_the_source_of_a_copy_may_change_at_once(gpu):
    images = torch.rand(2, 3, 4, 4).to(memory_format=torch.channels_last).pin_memory()
    expected, target = images.clone(), torch.zeros(2, 3, 4, 4, device="cuda")
    with gpu.count() as counts:
        moved = host_copies.to_device(images, "cuda")
        host_copies.copy_from_host(target, images)
        images.zero_()
        copy = host_copies.start_copy_to_host(moved)
    assert counts.waits == 0, counts.places
    assert moved.stride() == expected.stride()
    assert copy.buffer.is_contiguous()
    assert copy.wait().equal(expected)
    assert target.cpu().equal(expected)


def test_copies_block_if_memory_cannot_be_pinned(gpu, monkeypatch):
    def refuse(*args, **options):
        raise RuntimeError("CUDA error: out of memory")

    monkeypatch.setattr(torch, "empty_like", refuse)
    moved = host_copies.to_device(torch.ones(3), "cuda")
    assert host_copies.start_copy_to_host(moved).buffer.tolist() == [1, 1, 1]


def test_a_digest_is_the_same_on_the_cpu_and_takes_few_bytes(gpu):
    gpu.configure(no_float64=True)
    tensors = [torch.randn(size) for size in (0, 1, 1024, 300_001, *[77] * 100)]
    tensors += [torch.randn(5, 3).bfloat16().t(), torch.ones(3).bool(), torch.tensor(7)]
    tensors.append(torch.randn(2, dtype=torch.complex64))
    moved = [each.cuda() for each in tensors]
    with gpu.count() as counts:
        digest = digest_of(moved)
    assert digest == digest_of(tensors) == digest_of([*moved[:3], *tensors[3:]])
    assert counts.waits <= 1
    assert counts.launches < 40
    assert counts.to_host_bytes < 0.003 * sum(each.nbytes for each in tensors)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_a_digest_changes_with_any_bit_and_with_the_order(gpu, monkeypatch, dtype):
    monkeypatch.setattr(checksums, "GPU_SLAB", 2048)
    values = torch.randn(5000, generator=torch.Generator().manual_seed(0)).to(dtype)
    variants = [values, values.roll(1), values.roll(1024), values[[1, 0, *range(2, 5000)]]]
    for index in (0, 1023, 2048, 4999):
        for bit in range(8 * dtype.itemsize):
            variants.append(changed := values.clone())
            changed.view(torch.uint8)[index * dtype.itemsize + bit // 8] ^= 1 << bit % 8
    assert len({digest_of([each.cuda()]) for each in variants}) == len(variants)


def test_a_model_has_the_same_digest_on_both_devices(gpu):
    model = nn.Sequential(nn.Linear(300, 300), nn.BatchNorm1d(300))
    expected = model_digest(model)
    with gpu.count() as counts:
        assert model_digest(model.cuda()) == expected
    assert counts.to_host_bytes < 2000
