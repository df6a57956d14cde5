"""The devices that this machine can lend, with their memory, their speed and their other users."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from coterie.cluster.transport.pairing.store import StoredPairing
from coterie.machine.compute.devices import (
    find_devices,
    gpu_environment,
    idle_gpu_reason,
    unused_gpu_problem,
    visible_gpus,
)
from coterie.machine.compute.gpu_health import LENT_GPU_VARIABLE, OUT_OF_USE, GpuHealth
from coterie.machine.compute.gpu_use import UNREADABLE, GpuClaim, read_gpu_use, read_mig_use
from coterie.machine.limits import resources
from coterie.machine.limits.resources import granted_cores, memory_available_bytes, read_text
from coterie.pool.lending.lent_process import ForkServers, LentProcess
from coterie.runs.folder.liveness import file_age_s

WATCH_S = 3.0
COMMAND_TIMEOUT_S = 20.0
MEASURE_TIMEOUT_S = 300.0
SPEED_LIFETIME_S = 86_400.0  # Other programs may have slowed a measurement down.
MAX_NOTE_LENGTH = 1000  # A pool refuses longer texts.
UNCHECKED = "checking whether its owner needs it"


@dataclass(eq=False)
class LentDevice:
    """A GPU, or the CPU of a machine without one."""

    kind: str = "cpu"
    label: str = "CPU"
    gpu: str = ""  # as in `visible_gpus`
    uuid: str = ""
    own_bytes: int | None = None  # None if it uses the main memory
    idle_bytes: int = 0
    flops: float | None = None  # 0 if the measurement has failed
    measuring: LentProcess | None = None
    claim: GpuClaim = field(default_factory=GpuClaim)
    unusable: str = ""  # why PyTorch can never compute on it
    health: GpuHealth = field(default_factory=GpuHealth)

    @property
    def problem(self) -> str:
        """Why the device cannot work, or ""."""
        if error := self.health.error:
            return f"{OUT_OF_USE} after a device error ({error}); reset the GPU or reboot"
        return self.unusable and f"{OUT_OF_USE}, because {self.unusable}"

    @property
    def is_mig(self) -> bool:
        return self.gpu.startswith("MIG-") or " MIG " in self.label

    def read_idle_memory(self) -> None:
        self.idle_bytes = self.own_bytes or memory_available_bytes()

    def measure(self, folder: Path, servers: ForkServers, num_threads: int) -> None:
        """Read the speed from an earlier measurement, or else start one."""
        setup = repr([self.kind, self.label, self.gpu, granted_cores(), num_threads])
        path = folder / f"speed-{hashlib.sha256(setup.encode()).hexdigest()[:12]}"
        with suppress(OSError, ValueError):
            if 0 <= file_age_s(path) < SPEED_LIFETIME_S:
                self.flops = float(read_text(path).rpartition("\n")[2])
                return
        command = ["coterie.machine.compute.device_speed", self.kind, str(num_threads)]
        try:
            variables = environment_for([self])
            self.measuring = LentProcess(command, variables, "", "", path, servers.get())
        except OSError:
            self.flops = 0.0

    def collect_speed(self) -> None:
        if (process := self.measuring) is None:
            return
        if time.monotonic() > process.began_s + MEASURE_TIMEOUT_S:
            process.kill()
        if process.poll() is not None:
            self.measuring = None
            try:
                self.flops = float(process.last_words())
            except ValueError:
                self.flops = None if process.is_leaving else 0.0
                if not process.is_leaving:
                    have_been_tested([self], process)


def list_devices() -> list[LentDevice]:
    found = find_devices()
    names = visible_gpus() or ("",)  # Agents use only the first GPU of other kinds.
    uuids = dict(enumerate(found.uuids))
    devices = [
        LentDevice(found.kind, gpu.name, name, uuids.get(index, ""), gpu.memory_bytes)
        for index, (gpu, name) in enumerate(zip(found.gpus, names, strict=False))
    ] or [LentDevice()]
    for gpu in found.unused:  # They come last, because a machine may lend only its first device.
        devices.append(
            LentDevice("cuda", gpu.name, own_bytes=gpu.memory_bytes, unusable=gpu.reason)
        )
    for device in devices:
        device.read_idle_memory()
    return devices


def describe_unused_gpus(lends_all: bool) -> str:
    """Say why this machine does not lend all of its GPUs, or return "" if it does."""
    found = find_devices()
    num_lent = None if lends_all else 1
    sentences = [idle_gpu_reason(found, num_lent, "the machine has joined without --all-gpus")]
    if problem := unused_gpu_problem(found, found.gpus or resources.gpus()):
        cause, remedy = problem
        sentences.append(f"{cause}. To use it, {remedy}.")
    return " ".join(sentences).strip()[:MAX_NOTE_LENGTH]


def environment_for(devices: Sequence[LentDevice]) -> dict[str, str]:
    """Return the variables with which a process sees only these devices."""
    variables = gpu_environment([each.gpu for each in devices]) if devices[0].gpu else {}
    return {} if devices[0].kind == "cpu" else {**variables, LENT_GPU_VARIABLE: devices[0].kind}


def have_been_tested(devices: Sequence[LentDevice], cause: object) -> bool:
    """Test the GPUs of a process that has failed, and return whether all results are known."""
    return all(each.health.has_tested(cause, environment_for([each])) for each in devices)


class OwnerWatch:
    """Checks in a thread whether the machine's owner needs its devices.

    It rests while there is no work on offer, because each check wakes a laptop's GPU.
    """

    def __init__(
        self, devices: Sequence[LentDevice], own_pids: Callable[[LentDevice], list[int]]
    ) -> None:
        is_nvidia = shutil.which("nvidia-smi") and not find_devices().is_rocm
        self._gpus = [each for each in devices if each.gpu] if is_nvidia else []
        self._own_pids = own_pids
        self._pairings: Sequence[StoredPairing] = ()
        self._thread: threading.Thread | None = None
        self._is_wanted = False
        self._is_current = False
        self._command_reason = ""

    def update(self, pairings: Sequence[StoredPairing], is_wanted: bool) -> None:
        self._pairings = pairings
        self._is_wanted = is_wanted and self._has_checks
        if self._is_wanted and not (self._thread and self._thread.is_alive()):
            self._thread = threading.Thread(target=self._watch, daemon=True)
            self._thread.start()

    def reason(self, device: LentDevice) -> str:
        """Return why the device must not be lent now, or ""."""
        if device.health.is_due:
            have_been_tested([device], cause=object())
        if device.problem or not self._has_checks:
            return device.problem
        return (self._command_reason or device.claim.reason) if self._is_current else UNCHECKED

    @property
    def _has_checks(self) -> bool:
        return bool(self._gpus) or any(each.pause_when for each in self._pairings)

    def _watch(self) -> None:
        while self._is_wanted:
            self.check()
            time.sleep(WATCH_S)
        self._is_current = False

    def check(self) -> None:
        limit = min((each.yield_above for each in self._pairings), default=1.0)
        before = {gpu: self._own_pids(gpu) for gpu in self._gpus}
        whole = read_gpu_use() if self._gpus else []
        instances = read_mig_use() if any(gpu.is_mig for gpu in self._gpus) else []
        for gpu in self._gpus:
            uses = instances if gpu.is_mig else whole
            pids = before[gpu] + self._own_pids(gpu)
            # CUDA may number the GPUs in another order than nvidia-smi does.
            matches = [use for use in uses if gpu.uuid and use.uuid.endswith(gpu.uuid)]
            matches += [u for u in uses if u.index == gpu.gpu or u.uuid.startswith(gpu.gpu)]
            share = matches[0].share_of_others(set(pids)) if matches else None
            if matches or pids or limit == 1:  # A failed query never ends running work.
                gpu.claim.update(share, limit, bool(pids), time.monotonic())
            else:
                gpu.claim.reason = UNREADABLE
        is_needed = any(_succeeds(each) for each in self._pairings if each.pause_when)
        self._command_reason = "paused by --pause-when" if is_needed else ""
        self._is_current = True


def _succeeds(pairing: StoredPairing) -> bool:
    nothing = subprocess.DEVNULL
    try:
        return not subprocess.call(
            pairing.pause_when,
            shell=True,
            cwd=pairing.folder,
            stdin=nothing,
            stdout=nothing,
            timeout=COMMAND_TIMEOUT_S,
        )
    except OSError, subprocess.TimeoutExpired:
        return True  # In doubt, the owner keeps the machine.
