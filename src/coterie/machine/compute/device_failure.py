"""Keeps bad inputs from disabling a GPU, and notices a GPU that has failed.

After a kernel has read an index that is out of range, CUDA fails every later call of the process.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from coterie.machine.compute.torch_device import is_out_of_memory

_LOOKUPS = (nn.Embedding.forward, nn.EmbeddingBag.forward)


def has_device_failed(device: str | torch.device) -> bool:
    """Return whether this process can no longer compute on a device. Call it after an exception.

    >>> has_device_failed("cpu"), has_device_failed("meta")
    (False, False)
    """
    if torch.device(device).type in ("cpu", "meta"):
        return False
    try:
        torch.ones(1, device=device).add_(1).item()
    except RuntimeError as error:
        return not is_out_of_memory(error)
    return False


@contextmanager
def checking_ids(model: nn.Module, device: torch.device) -> Iterator[None]:
    """Make a model's embeddings on a GPU raise IndexError for an unknown id, as on the CPU."""
    with ExitStack() as hooks:
        for module in model.modules() if device.type != "cpu" else ():
            # A subclass with its own `forward` may take something other than ids.
            if type(module).forward in _LOOKUPS:
                hooks.enter_context(module.register_forward_pre_hook(_check_ids, with_kwargs=True))
        yield


def _check_ids(module: Any, args: tuple[Any, ...], kwargs: Any = None) -> None:
    ids = args[0] if args else (kwargs or {}).get("input")
    if not isinstance(ids, Tensor) or ids.is_cpu or ids.is_nested or not ids.numel():
        return
    size = module.weight.shape[0]
    for each in torch.stack(ids.aminmax()).tolist():
        if not 0 <= each < size:
            raise IndexError(f"The id {each} is out of range for an embedding of {size} rows.")


def _probe(kind: str) -> str | None:
    """Compute on each visible GPU, and return the first error that is not a lack of memory."""
    try:
        for index in range(max(1, torch.cuda.device_count())):
            ones = torch.ones(64, 64, device=torch.device(kind, index))
            if nn.functional.linear(ones, ones).mean().item() != len(ones):
                return "a matrix product is wrong"
    except RuntimeError as error:
        return None if is_out_of_memory(error) else str(error).partition("\n")[0]
    return None


if __name__ == "__main__":
    sys.exit(_probe(sys.argv[1]))
