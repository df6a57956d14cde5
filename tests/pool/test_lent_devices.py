"""A machine says why it does not lend a GPU."""

import sys
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest

from coterie.cluster.transport.control.channel import ControlClient
from coterie.cluster.transport.control.messages import Goodbye, JobRefused
from coterie.cluster.transport.control.rank_messages import RankExit, RankStatus
from coterie.launch.processes.gpu_checking_client import GpuCheckingClient
from coterie.machine.compute import gpu_health, gpu_use
from coterie.machine.compute.devices import HIDING_VARIABLES, Devices, UnusedGpu
from coterie.machine.limits.resources import Gpu
from coterie.pool.lending import lent_devices
from coterie.pool.lending.lent_devices import LentDevice, OwnerWatch, have_been_tested

INSTANCE = (
    "<mig_device><index>{}</index><fb_memory_usage><total>100 MiB</total><used>{} MiB</used>"
    "</fb_memory_usage></mig_device>"
)
MIG = {
    "--query-gpu": "0, GPU-a, 91, 200",
    "-L": "GPU 0: A100 (UUID: GPU-a)\n  MIG 3g.20gb  Device  0: (UUID: MIG-b)\n"
    "  MIG 3g.20gb  Device  1: (UUID: MIG-c)",
    "-q": "<log><gpu><uuid>GPU-a</uuid><mig_devices>"
    f"{INSTANCE.format(0, 1)}{INSTANCE.format(1, 90)}</mig_devices></gpu></log>",
}
UNIFIED = {"--query-gpu": "0, GPU-a, [N/A], [N/A]"}
MISMATCH = {"--query-gpu": "Failed to initialize NVML: Driver/library version mismatch"}
TWO_GPUS = (Gpu("T4", 15 << 30),) * 2
IN_USE = "other programs use more than 25% of its memory"


@pytest.fixture
def reason(monkeypatch):
    def check(outputs, pids=(), limit=0.25, **fields):
        def output(name, option, *_, **__):
            return outputs.get(option.partition("=")[0], "")

        monkeypatch.setattr(gpu_use, "tool_output", output)
        device = LentDevice("cuda", **{"gpu": "0", **fields})
        watch = OwnerWatch([device], lambda device: [*pids])
        watch.update([SimpleNamespace(yield_above=limit, pause_when="")], is_wanted=False)
        watch.check()
        return watch.reason(device)

    monkeypatch.setattr(lent_devices.shutil, "which", lambda name: name)
    monkeypatch.setattr(lent_devices, "find_devices", Devices)
    monkeypatch.setattr(gpu_use, "system_memory_bytes", lambda: (128 << 30, 0))
    return check


def test_programs_count_against_unified_memory(reason):
    assert reason(UNIFIED) == ""
    assert reason(UNIFIED | {"--query-compute-apps": "GPU-a, 7, 100000"}) == IN_USE


def test_a_gpu_that_cannot_be_checked_gets_no_new_work(reason):
    assert reason(MISMATCH) == gpu_use.UNREADABLE
    assert reason(MISMATCH, pids=[7]) == reason(MISMATCH, limit=1) == ""


def test_a_mig_instance_is_judged_by_its_own_memory(reason):
    assert reason(MIG, label="A100 MIG 3g.20gb", uuid="b") == ""
    assert reason(MIG, gpu="MIG-c") == IN_USE
    assert reason(MIG | {"-q": ""}, gpu="MIG-c") == gpu_use.UNREADABLE


def test_an_unusable_gpu_is_listed_last_with_its_reason(monkeypatch):
    old = UnusedGpu("Old", 6, index=0, reason="it has no kernels")
    found = Devices("cuda", (Gpu("New", 24),), unused=(old,))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr("coterie.machine.compute.devices.find_devices", lambda: found)
    monkeypatch.setattr(lent_devices, "find_devices", lambda: found)
    first, last = lent_devices.list_devices()
    assert (first.gpu, first.idle_bytes, first.problem) == ("1", 24, "")
    assert OwnerWatch([last], list).reason(last) == "out of use, because it has no kernels"


@pytest.mark.parametrize(
    ("found", "lends_all", "expected"),
    [
        (Devices(), True, "PyTorch is built without CUDA, so it does not use the GPU T4. To use"),
        (Devices(build="CUDA 13.0", problem="Old driver."), False, "PyTorch cannot use the GPU T4"),
        (Devices("cuda", TWO_GPUS), False, "GPU 1 is not used, because the machine has joined wi"),
        (Devices("xpu", TWO_GPUS), True, "GPU 1 is not used, because each command uses only the"),
        (Devices("cuda", TWO_GPUS), True, ""),
    ],
)
def test_a_machine_says_why_it_lends_fewer_gpus_than_it_has(
    monkeypatch, found, lends_all, expected
):
    for name in ("COTERIE_DEVICE", *HIDING_VARIABLES):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(lent_devices, "find_devices", lambda: found)
    monkeypatch.setattr(lent_devices.resources, "gpus", lambda: TWO_GPUS)
    text = lent_devices.describe_unused_gpus(lends_all)
    assert text.startswith(expected)
    assert bool(text) == bool(expected)


@pytest.mark.processes
def test_a_broken_gpu_returns_once_it_passes_the_test(monkeypatch):
    device = LentDevice("mps")
    watch = OwnerWatch([device], list)
    monkeypatch.setattr(gpu_health, "PROBE_COMMAND", (sys.executable, "-c", "exit('Xid 79')"))
    while not have_been_tested([device], "an exit"):
        time.sleep(0.01)
    assert "after a device error (Xid 79)" in watch.reason(device)
    monkeypatch.setattr(gpu_health, "PROBE_COMMAND", (sys.executable, "-c", ""))
    monkeypatch.setattr(gpu_health, "RECHECK_S", 0)
    deadline_s = time.monotonic() + 120
    while watch.reason(device):
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


@pytest.mark.parametrize("error", ["", "device(s) is/are busy or unavailable", "Xid 79"])
@pytest.mark.parametrize(
    "failure",
    [JobRefused(reason="x"), RankStatus.model_construct(attempt=1, exits={0: RankExit(code=1)})],
)
def test_an_agent_reports_a_failure_unless_its_gpu_is_broken(monkeypatch, failure, error):
    sent = []
    monkeypatch.setattr(ControlClient, "send", lambda self, message: sent.append(type(message)))
    monkeypatch.setattr(ControlClient, "close", lambda self: None)
    monkeypatch.setattr(gpu_health, "gpu_error", lambda variables: error)
    monkeypatch.setattr(gpu_health.os, "_exit", sys.exit)
    with suppress(SystemExit):
        object.__new__(GpuCheckingClient).send(failure)
    assert sent == [Goodbye if "Xid" in error else type(failure)]
