"""Keeps libraries from running kernels that they download from the Hub, unless the user asks.

Since 5.25, transformers installs the package `kernels`, and uses it for every model on a GPU.
Setting the variable of transformers would also change the user's own models in this process, so
the rule applies only while Coterie builds a model.
"""

from __future__ import annotations

import functools
import importlib
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import metadata
from typing import Any

from coterie.errors import JobError
from coterie.machine.dependencies.patching import patched

VARIABLE = "USE_HUB_KERNELS"
# In these formats and implementations of experts, the first forward pass downloads a kernel.
LAZY_FORMATS = ("fp8", "mxfp8", "mxfp4", "nvfp4", "metal")
LAZY_EXPERTS = ("deepgemm", "sonicmoe")


def allows_hub_kernels() -> bool:
    """Return whether the user has asked for kernels from the Hub."""
    return os.environ.get(VARIABLE, "").lower() in ("1", "on", "true", "yes")


@contextmanager
def without_hub_kernels() -> Iterator[dict[str, bool]]:
    """Yield the options of `from_pretrained` that turn kernels off, and refuse other downloads.

    No option reaches the kernels that a configuration names, or those of bitsandbytes and of
    models such as RWKV. They all come from `kernels.get_kernel`, which raises JobError within the
    block. A library that can do without its kernel then does so.
    """
    if allows_hub_kernels():
        yield {}
        return
    # On import, bitsandbytes would advise the user to install the kernel that it has not got.
    logging.getLogger("bitsandbytes.backends.cpu.ops").addFilter(_is_not_about_hub_kernel)
    if not _is_installed():
        yield {}
        return
    thread = threading.current_thread()

    def refuse(get_kernel: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if threading.current_thread() is not thread:
            return get_kernel(*args, **options)
        raise _refusal(f"the kernel {args[0] if args else options.get('repo_id')}")

    kernels = importlib.import_module("kernels")
    integration = importlib.import_module("transformers.integrations.hub_kernels")
    with ExitStack() as stack:
        stack.enter_context(patched(kernels, "get_kernel", refuse))
        if hasattr(integration, "get_kernel_hub"):  # transformers has imported it under this name.
            stack.enter_context(patched(integration, "get_kernel_hub", refuse))
        yield {"use_kernels": False}


def check_needs_no_hub_kernel(model: Any) -> None:
    """Raise JobError if a model of transformers would download a kernel when it is called."""
    if allows_hub_kernels():
        return
    if getattr(model, "is_quantized", False):
        method = getattr(model.config.quantization_config, "quant_method", None)
        if method in LAZY_FORMATS:
            raise _refusal("a kernel for its quantized weights")
    for name in model.get_experts_implementation().values():
        if name in LAZY_EXPERTS:
            raise _refusal(f"the kernel {name}")


@functools.cache
def _is_installed() -> bool:
    """A module of this name could also be a file of the user's project."""
    return any(True for _ in metadata.distributions(name="kernels"))


def _is_not_about_hub_kernel(record: logging.LogRecord) -> bool:
    return "kernels-community" not in str(record.msg)


def _refusal(kernel: str) -> JobError:
    return JobError(
        f"The model needs {kernel}, which is code from the Hugging Face Hub. Set {VARIABLE}=1 to "
        "download and run such code, or choose another model."
    )
