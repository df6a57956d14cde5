"""Finds out which GPUs PyTorch can use, without importing PyTorch into this process.

Only PyTorch knows which GPUs it can use, so a child process asks it. The question takes seconds. It
is therefore skipped on a machine without any sign of a GPU, and later children inherit the answer.
"""

from __future__ import annotations

import functools
import json
import os
import platform
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from importlib import metadata
from itertools import takewhile

from coterie.machine.limits import resources
from coterie.machine.limits.resources import Gpu, requested_device
from coterie.machine.processes.python_command import module_command

ANSWER_VARIABLE = "COTERIE_FOUND_DEVICES"
# ROCm prefers its own variable, and both count among the GPUs that ROCR_VISIBLE_DEVICES leaves.
CUDA_VARIABLE = "CUDA_VISIBLE_DEVICES"
HIP_VARIABLE = "HIP_VISIBLE_DEVICES"
HIDING_VARIABLES = (CUDA_VARIABLE, HIP_VARIABLE, "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")
AMD_TOOLS = ("amd-smi", "rocm-smi")
NVIDIA_FILES = ("/dev/nvidiactl", "/dev/nvhost-gpu", "/usr/lib/wsl/lib/libcuda.so")
QUERY_COMMAND = module_command("coterie.machine.compute.device_query")
QUERY_TIMEOUT_S = 300.0  # The first import from a network file system can take minutes.
INSTALL_PAGE = "https://pytorch.org/get-started/locally/"


@dataclass(frozen=True, kw_only=True)
class UnusedGpu(Gpu):
    """A GPU that PyTorch lists, but on which it cannot compute."""

    index: int  # among all that PyTorch lists
    reason: str


@dataclass(frozen=True)
class Devices:
    """PyTorch's answer about the accelerators of a machine."""

    kind: str = "cpu"  # "cuda" also stands for ROCm
    gpus: tuple[Gpu, ...] = ()  # the usable ones
    build: str = ""  # such as "CUDA 12.8" or "ROCm 7.1"; empty for the CPU build
    problem: str = ""  # what PyTorch has said about a GPU that it cannot use
    uuids: Sequence[str] = field(default=(), compare=False)  # of the GPUs, where PyTorch has them
    unused: tuple[UnusedGpu, ...] = ()

    @property
    def indices(self) -> list[int]:
        """PyTorch's index of each usable GPU."""
        skipped = {each.index for each in self.unused}
        return [n for n in range(len(self.gpus) + len(skipped)) if n not in skipped]

    @property
    def is_rocm(self) -> bool:
        """Whether PyTorch is built for AMD's GPUs."""
        return self.build.startswith("ROCm")

    def describe(self) -> str:
        """Name the devices.

        >>> Devices("cuda", (Gpu("T4", 15 << 30),) * 2, "CUDA 12.8").describe()
        '2 x T4 15.0 GiB (cuda)'
        """
        names = [gpu.describe() for gpu in self.gpus]
        counted = [f"{names.count(n)} x {n}".removeprefix("1 x ") for n in dict.fromkeys(names)]
        return f"{', '.join(counted)} ({self.kind})" if names else "CPU"

    def to_json(self) -> str:
        """Encode the answer for another process."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Devices:
        """Decode the result of `to_json`."""
        values = json.loads(text)
        values["unused"] = tuple(UnusedGpu(**each) for each in values.get("unused", ()))
        return cls(**values | {"gpus": tuple(Gpu(**each) for each in values["gpus"])})


def has_kernels(capability: tuple[int, int], architectures: Sequence[str]) -> bool:
    """Return whether code that was compiled for some architectures runs on one of NVIDIA's GPUs.

    Machine code (`sm`) runs only within its generation, and PTX (`compute`) on all later ones.

    >>> [has_kernels(each, ["sm_75", "sm_80", "sm_90a"]) for each in [(6, 1), (8, 9), (12, 0)]]
    [False, True, False]
    >>> has_kernels((12, 0), ["compute_90"])
    True
    """
    return any(
        (int(major), int(minor)) <= capability
        and (form == "compute" or int(major) == capability[0])
        for form, major, minor in re.findall(r"(sm|compute)_(\d+)(\d)", " ".join(architectures))
    )


def may_have_gpu() -> bool:
    """Return whether there is a sign of a GPU, without starting its driver."""
    return (
        any(map(shutil.which, ("nvidia-smi", *AMD_TOOLS)))
        or any(map(os.path.exists, NVIDIA_FILES))
        or any(tag in _torch_version() for tag in ("+rocm", "+xpu"))
        or (sys.platform, platform.machine()) == ("darwin", "arm64")
    )


def may_use_gpu() -> bool:
    """Return whether agents might get a GPU, without starting its driver."""
    return requested_device() != "cpu" and may_have_gpu()


def find_devices() -> Devices:
    """Return the accelerators that agents on this machine use."""
    if not may_use_gpu():
        return Devices()
    question = repr([platform.node(), sys.executable, *map(os.environ.get, HIDING_VARIABLES)])
    asked, _, answer = os.environ.get(ANSWER_VARIABLE, "").partition("\n")
    if asked != question:
        answer = _ask_torch().to_json()
        os.environ[ANSWER_VARIABLE] = f"{question}\n{answer}"
    devices = Devices.from_json(answer)
    is_wanted = requested_device() in ("", devices.kind)
    return devices if is_wanted else replace(devices, kind="cpu", gpus=())


def _ask_torch() -> Devices:
    if query := sys.modules.get(
        "coterie.machine.compute.torch_device"
    ):  # The import is already paid for.
        devices: Devices = query.query_devices()
        return devices
    try:
        done = subprocess.run(
            QUERY_COMMAND, stdin=subprocess.DEVNULL, capture_output=True, timeout=QUERY_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return Devices(problem=str(error))
    with suppress(ValueError, IndexError, TypeError):  # Drivers may print to stdout as well.
        lines = done.stdout.decode(errors="replace").splitlines()
        return Devices.from_json([line for line in lines if line.startswith('{"kind"')][-1])
    errors = done.stderr.decode(errors="replace").strip().splitlines()
    return Devices(problem=errors[-1] if errors else f"It ended with code {done.returncode}")


def visible_gpus() -> tuple[str, ...]:
    """Return the identifiers of the CUDA or ROCm devices that child processes may use."""
    if (devices := find_devices()).kind != "cuda":
        return ()
    variable = HIP_VARIABLE if devices.is_rocm and HIP_VARIABLE in os.environ else CUDA_VARIABLE
    names = _listed(variable)
    return tuple(names[n] if n < len(names) else str(n) for n in devices.indices)


def gpu_environment(gpus: Sequence[str]) -> dict[str, str]:
    """Return the variables with which a child process sees only some of `visible_gpus`."""
    variables = [CUDA_VARIABLE, HIP_VARIABLE] if find_devices().is_rocm else [CUDA_VARIABLE]
    return dict.fromkeys(variables, ",".join(gpus))


def unused_gpu_problem(devices: Devices, nvidia_gpus: Sequence[Gpu]) -> tuple[str, str] | None:
    """Return why PyTorch leaves a GPU of this machine unused and the remedy, or None."""
    if devices.unused:
        reasons = (
            f"GPU {each.index} is not used, because {each.reason}" for each in devices.unused
        )
        return ". ".join(reasons), f"install a build that supports it from {INSTALL_PAGE}"
    is_hidden = any(name in os.environ and not _listed(name) for name in HIDING_VARIABLES)
    if devices.gpus or is_hidden or requested_device() == "cpu":
        return None
    if nvidia_gpus:
        gpu = f"the GPU {nvidia_gpus[0].name}"
        platform_name = "CUDA"
    elif devices.is_rocm or any(map(shutil.which, AMD_TOOLS)):
        gpu = "AMD's GPU"
        platform_name = "ROCm"
    elif devices.problem and sys.platform == "darwin":
        gpu = "Apple's GPU"
        platform_name = "MPS"
    else:
        return None
    if not devices.problem and not devices.build.startswith(platform_name):
        return (
            f"PyTorch is built without {platform_name}, so it does not use {gpu}",
            f"run `pip uninstall torch`, and install a {platform_name} build with the command at "
            f"{INSTALL_PAGE}",
        )
    reason = devices.problem or f"Its build for {devices.build} finds no device"
    return (
        f"PyTorch cannot use {gpu} ({reason.rstrip('.'):.300})",
        f"update the driver, or install a build that supports this GPU from {INSTALL_PAGE}",
    )


def hidden_gpu_cause(devices: Devices, nvidia_gpus: Sequence[Gpu]) -> str:
    """Return the variable with which the user keeps Coterie off a GPU of this machine, or ""."""
    if len(nvidia_gpus) <= len(devices.gpus) + len(devices.unused):
        return ""
    if requested_device() == "cpu":
        return resources.DEVICE_VARIABLE
    return next((name for name in HIDING_VARIABLES if name in os.environ), "")


def idle_gpu_reason(devices: Devices, num_used: int | None, cause: str) -> str:
    """Say which usable GPUs get no agent and why, or return "" if there are none.

    `cause` says why agents use only `num_used` GPUs, which is None if they may use all.

    >>> idle_gpu_reason(Devices("cuda", (Gpu("T4", None),) * 3), 1, "one is enough")
    'GPUs 1 and 2 are not used, because one is enough.'
    """
    if devices.kind != "cuda":
        num_used = 1
        cause = f"each command uses only the first {devices.kind} device"
    if num_used is None or num_used >= len(devices.gpus):
        return ""
    *others, last = map(str, devices.indices[num_used:])
    if others:
        return f"GPUs {', '.join(others)} and {last} are not used, because {cause}."
    return f"GPU {last} is not used, because {cause}."


def device_notice(named_device: str = "", num_agents: int | None = None) -> list[str]:
    """Return the lines that name the devices of some agents, and say why any GPU is unused."""
    if named_device:
        return [f"Device: {named_device}"]
    devices = find_devices()
    used = devices.gpus[: num_agents if devices.kind == "cuda" else 1]
    lines = [f"Device: {replace(devices, gpus=used).describe()}"]
    cause = "each process uses one GPU, and this command starts fewer processes than there are GPUs"
    if reason := idle_gpu_reason(devices, num_agents, cause):
        lines.append(reason)
    if problem := unused_gpu_problem(devices, devices.gpus or resources.gpus()):
        found, remedy = problem
        silence = f"To use the CPU without this warning, set {resources.DEVICE_VARIABLE}=cpu."
        if gpus := visible_gpus():
            variable = HIP_VARIABLE if devices.is_rocm else CUDA_VARIABLE
            silence = f"To hide it, set {variable}={','.join(gpus)}."
        lines.append(f"warning: {found}. To use it, {remedy}. {silence}")
    return lines


def announce_device(named_device: str = "", num_agents: int | None = 1) -> None:
    """Print `device_notice` on stderr once. Logs get it only where there may be a choice."""
    if num_agents != 0 and sys.stderr is not None and (sys.stderr.isatty() or may_have_gpu()):
        _print_once("\n".join(device_notice(named_device, num_agents)))


@functools.cache
def _print_once(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _listed(variable: str) -> tuple[str, ...]:
    names = map(str.strip, os.environ.get(variable, "").split(","))
    return tuple(takewhile(lambda name: name not in ("", "-1"), names))


@functools.cache
def _torch_version() -> str:
    try:
        return metadata.version("torch")
    except metadata.PackageNotFoundError:
        return ""
