"""Finds the real model of a self-test, and describes the software and hardware that run it."""

from __future__ import annotations

import os
import platform
import re
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

import torch

from coterie.cluster.transport.data.nccl import has_nccl
from coterie.config.installed import require_package
from coterie.data.pretrained.model_files import download
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError
from coterie.llm.generation.linear import can_pack
from coterie.llm.models.skeleton import empty_model
from coterie.llm.quantization.quantized import quantization_of
from coterie.machine.compute.devices import find_devices
from coterie.machine.limits.resources import (
    CSV_FORMAT,
    ROOT,
    granted_cores,
    memory_limit_bytes,
    read_text,
    tool_output,
)

LANGUAGE_PACKAGES = ("transformers", "peft")
SMALL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MAX_PARAMS = 1_000_000_000  # The CPU trains it too, in float32.
LIBRARIES = (*LANGUAGE_PACKAGES, "accelerate", "bitsandbytes", "llvmlite", "numpy")
VARIABLES = ("COTERIE_DEVICE", "COTERIE_PRECISION", "COTERIE_KERNEL")


def find_model(name: str) -> tuple[Path, str]:
    """Return a model's folder, and a description without its name, which may be private."""
    for package in LANGUAGE_PACKAGES:
        require_package(package, "--model")
    source = ModelSource.named(name)
    model = empty_model(source)
    num_params = model.num_parameters()
    if num_params > MAX_PARAMS or quantization_of(source.config):
        raise JobError(
            f"The self-test also trains {name} on the CPU, so it needs a model in floating point "
            f"with at most a billion parameters. Choose a smaller one, such as {SMALL_MODEL}."
        )
    folder = download(source.name, source.commit) if source.files is None else Path(source.name)
    return folder, f"{type(model).__name__} with {num_params / 1e6:.0f}M parameters"


def describe_setup(device: str) -> list[str]:
    """Return the facts that a bug report needs, besides the names of the devices."""
    libraries = []
    for name in LIBRARIES:
        with suppress(metadata.PackageNotFoundError):
            libraries.append(f"{name} {metadata.version(name)}")
    release = platform.mac_ver()[0] or platform.release().partition("-")[0]
    lines = [f"System release: {release}", f"Libraries: {', '.join(libraries)}"]
    memory_gib = memory_limit_bytes() / 2**30
    lines.append(f"CPU: {_processor()}, {granted_cores():g} cores, {memory_gib:.1f} GiB of memory")
    lines.append(f"CPU instructions: {torch.backends.cpu.get_cpu_capability()}")
    kernels = {"FBGEMM": can_pack()}
    drivers = tool_output("nvidia-smi", "--query-gpu=driver_version", CSV_FORMAT)
    driver = drivers.partition("\n")[0].strip() or read_text(ROOT / "sys/module/amdgpu/version")
    if (build := find_devices().build) or driver:
        lines.append(
            f"GPU: {build or 'a build without CUDA or ROCm'}, driver {driver or 'unknown'}"
        )
    if device == "cuda":
        backend: Any = torch.backends.cuda
        kernels["flash attention"] = backend.is_flash_attention_available()
        kernels["NCCL"] = has_nccl()
    parts = (f"{'with' if has else 'without'} {name}" for name, has in kernels.items())
    lines.append(f"PyTorch was built {', '.join(parts)}.")
    return lines + [f"{name}={os.environ[name]}" for name in VARIABLES if name in os.environ]


def _processor() -> str:
    if platform.system() == "Darwin":
        return tool_output("sysctl", "-n", "machdep.cpu.brand_string")
    found = re.search(r"^model name\s*: (.+)", read_text(ROOT / "proc/cpuinfo"), re.M)
    return found[1] if found else platform.processor() or platform.machine()
