"""The memory, clock and random state of each kind of accelerator, shown with stand-ins."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from coterie.errors import JobError
from coterie.machine.compute import torch_device
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.compute.precision import pretrained_dtype, training_dtype
from coterie.machine.compute.torch_device import best_device, device_free_bytes, device_time_s
from tests.support.stand_in_gpu import TOTAL_BYTES, USED_BYTES, stand_in_gpu

KINDS = ("cuda", "mps", "xpu")


@pytest.mark.parametrize("kind", KINDS)
def test_the_clock_is_read_once_the_gpu_has_finished(kind: str) -> None:
    done: list[str] = []
    stream = SimpleNamespace(synchronize=lambda: done.append("computed"))
    with stand_in_gpu(kind) as patch:
        if kind == "mps":
            patch.setattr(torch.mps, "synchronize", stream.synchronize)
        else:
            patch.setattr(getattr(torch, kind), "current_stream", lambda: stream)
        patch.setattr(torch_device.time, "perf_counter", lambda: done.append("read") or 7.0)
        assert device_time_s() == 7.0
    assert done == ["computed", "read"]


@pytest.mark.parametrize("kind", KINDS)
def test_the_accelerator_is_used_unless_the_cpu_is_forced(kind: str) -> None:
    with stand_in_gpu(kind) as patch:
        assert best_device() == torch_device.device_id(kind).split()[0] == kind
        assert torch_device.used_bytes(kind) == torch_device.peak_bytes(kind) == USED_BYTES
        patch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
        patch.setenv("COTERIE_DEVICE", "cpu")
        assert (best_device(), visible_gpus()) == ("cpu", ())
        patch.setenv("COTERIE_DEVICE", "gpu")
        with pytest.raises(JobError, match=f"set it to cpu or {kind}"):
            best_device()


@pytest.mark.parametrize("main_bytes", [1000, 1 << 40])
def test_mps_has_no_more_memory_than_the_machine_or_metal_allow(main_bytes: int) -> None:
    with stand_in_gpu("mps") as patch:
        patch.setattr(torch_device, "memory_available_bytes", lambda: main_bytes)
        assert device_free_bytes("mps") == min(main_bytes, TOTAL_BYTES - USED_BYTES)


def test_apple_s_gpu_computes_in_bfloat16_since_macos_14() -> None:
    with stand_in_gpu("mps") as patch:
        patch.delenv("COTERIE_PRECISION")
        assert (
            training_dtype("auto", "mps") == pretrained_dtype("bfloat16", "mps") == torch.bfloat16
        )
        patch.setattr(torch.backends.mps, "is_macos_or_newer", lambda major, minor: False)
        assert training_dtype("auto", "mps") == torch.float16


def test_an_intel_gpu_need_not_report_its_free_memory() -> None:
    def refuse(device: str) -> None:
        raise RuntimeError("not supported")

    with stand_in_gpu("xpu") as patch:
        patch.setattr(torch.xpu, "mem_get_info", refuse)
        assert device_free_bytes("xpu") == TOTAL_BYTES - USED_BYTES


@pytest.mark.parametrize("kind", KINDS)
def test_the_accelerator_is_seeded_and_restored(kind: str) -> None:
    with stand_in_gpu(kind):
        generator = torch_device.AcceleratorGenerator(kind)
        before, seeded = generator.get_state(), generator.seeded_state(5)
        with torch_device.fork_random_state():
            torch_device.seed_generators(5)
            assert generator.get_state().equal(seeded)
        assert generator.get_state().equal(before)
        assert not before.equal(seeded)
