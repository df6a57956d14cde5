"""A GPU that PyTorch cannot use is reported with the remedy."""

import sys
from types import SimpleNamespace

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from coterie.machine.compute import devices, memory_limit, torch_device
from coterie.machine.compute.devices import Devices, device_notice, find_devices
from coterie.machine.limits import resources
from coterie.machine.limits.resources import Gpu

pytestmark = pytest.mark.skipif(torch.accelerator.is_available(), reason="PyTorch has a GPU")


@pytest.fixture(autouse=True)
def _unused_gpu(monkeypatch):
    monkeypatch.setattr(devices, "may_have_gpu", lambda: True)
    monkeypatch.setattr(resources, "gpus", lambda: (Gpu("RTX 3060", 12 << 30),))
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setenv(devices.ANSWER_VARIABLE, "")
    for name in ("COTERIE_DEVICE", *devices.HIDING_VARIABLES):
        monkeypatch.delenv(name, raising=False)
    devices._print_once.cache_clear()


def test_training_names_the_device_and_the_unused_gpu(desk):
    job = desk.job(agents=1, until={"steps": 1})
    result = CliRunner().invoke(app, ["train", str(job), f"--runs={desk.runs}"])
    assert result.exit_code == 0, result.output
    assert result.output.startswith("Device: CPU\nwarning: PyTorch is built without CUDA")
    assert "RTX 3060" in result.output
    assert devices.INSTALL_PAGE in result.output


@pytest.mark.parametrize(
    ("name", "value"),
    [("COTERIE_DEVICE", "cpu"), ("CUDA_VISIBLE_DEVICES", ""), ("CUDA_VISIBLE_DEVICES", "-1")],
)
def test_a_gpu_that_the_user_has_excluded_causes_no_warning(monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    monkeypatch.setattr(devices, "_ask_torch", Devices)
    assert device_notice() == ["Device: CPU"]


def test_a_driver_that_crashes_the_query_is_quoted(monkeypatch):
    monkeypatch.delitem(sys.modules, "coterie.machine.compute.torch_device", raising=False)
    monkeypatch.setattr(devices, "QUERY_COMMAND", (sys.executable, "-c", "exit('no libcuda')"))
    assert "cannot use the GPU RTX 3060 (no libcuda)" in device_notice()[1]


def test_a_gpu_for_which_the_build_has_no_kernels_is_reported(monkeypatch):
    card = SimpleNamespace(name="GTX 1080", total_memory=8 << 30, major=6, minor=1)
    monkeypatch.setattr(torch_device, "_available_device", lambda: "cuda")
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: card)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_75", "compute_120"])
    assert "CUDA 13.0 has no kernels for GTX 1080" in device_notice()[1]
    assert (torch_device.best_device(), devices.visible_gpus()) == ("cpu", ())


@pytest.mark.parametrize(
    ("compiled", "usable"),
    [
        (["gfx1100"], ("3",)),
        (["gfx110X"], ("5", "3")),
        (["gfx1100", "gfx10-3-generic"], ("5", "3")),
    ],
)
def test_amd_s_integrated_gpu_is_left_out_only_if_the_list_is_exact(monkeypatch, compiled, usable):
    names = ("gfx1036", "gfx1100:xnack-")
    cards = [SimpleNamespace(name="Radeon", total_memory=1, gcnArchName=each) for each in names]
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "5,3")
    monkeypatch.setattr(torch_device, "_available_device", lambda: "cuda")
    monkeypatch.setattr(torch.version, "hip", "7.1")
    monkeypatch.setattr(torch.cuda, "device_count", cards.__len__)
    monkeypatch.setattr(torch.cuda, "get_device_properties", cards.__getitem__)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: compiled)
    assert devices.visible_gpus() == usable


def fail(*_):
    raise RuntimeError("The query has failed.")


def test_a_failing_query_of_memory_gives_the_last_value(monkeypatch, tmp_path):
    last_bytes = resources.memory_available_bytes(tmp_path)
    monkeypatch.setattr("psutil.virtual_memory", fail)
    assert resources.memory_available_bytes(tmp_path) == last_bytes
    resources._last_memory_bytes.clear()
    assert 0 < resources.memory_available_bytes(tmp_path) < resources.memory_limit_bytes(tmp_path)


@pytest.mark.parametrize(
    ("is_integrated", "query", "expected"),
    [(False, lambda _: (5, 100), 5), (True, lambda _: (5, 100), 70), (False, fail, 100)],
)
def test_the_free_memory_of_a_gpu(monkeypatch, is_integrated, query, expected):
    card = SimpleNamespace(total_memory=100, is_integrated=is_integrated)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: card)
    monkeypatch.setattr(torch.cuda, "mem_get_info", query)
    monkeypatch.setattr(torch_device, "memory_available_bytes", lambda: 70)
    assert torch_device.device_free_bytes("cuda") == expected


def test_a_limit_can_exceed_the_available_memory_of_a_mac(monkeypatch):
    monkeypatch.setattr(devices, "_ask_torch", lambda: Devices("mps", (Gpu("Apple GPU", None),)))
    monkeypatch.setattr(memory_limit, "memory_available_bytes", lambda: 50)
    monkeypatch.setattr(memory_limit, "memory_limit_bytes", lambda: 150)
    assert [memory_limit.agent_memory_bytes(n, 1) for n in (None, 90, 500)] == [40, 90, 100]


def test_a_machine_without_a_sign_of_a_gpu_does_not_ask(monkeypatch):
    monkeypatch.setattr(devices, "may_have_gpu", lambda: False)
    monkeypatch.setattr(devices, "_ask_torch", pytest.fail)
    assert find_devices() == Devices()
