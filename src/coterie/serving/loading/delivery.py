"""Checks at the end of a run that the model which commands build equals the trained one.

The weights are the same by construction, so a difference lies in state that no checkpoint holds,
such as an attribute that training has changed. The verdict stays in the run folder.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from coterie.debug_log import log_fallback
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.runs.folder.delivery import mark_undeliverable
from coterie.runs.signature import Signature
from coterie.serving.inputs.preprocessing import arrange_inputs
from coterie.serving.loading.build import build_from_job
from coterie.serving.loading.source import Source
from coterie.serving.models.torch_model import call_module, name_outputs
from coterie.tasks.datasets.data_signature import datasets_of, name_inputs
from coterie.tasks.datasets.passes import Streamed
from coterie.tasks.datasets.samples import MapStyle, gather
from coterie.tasks.type_checks import is_multi_task

NUM_SAMPLES = 4
MAX_MODEL_BYTES = 1 << 29  # The check holds a second copy of the model.
TOLERANCE = 1e-2  # relative to the largest output, which leaves room for 16-bit kernels


def check_delivery(run: Path, task: Any, trained: nn.Module) -> None:
    """Compare the two models on a few held-out samples, and mark the run if they differ."""
    try:
        with fork_random_state(), torch.no_grad(), eval_mode(trained):
            if _differs(Source.find(run), task, trained):
                mark_undeliverable(run)
    except Exception:  # The run is complete, and `predict` reports a model that it cannot build.
        log_fallback("The delivered model cannot be compared with the trained one.")


def _differs(source: Source, task: Any, trained: nn.Module) -> bool:
    weights = trained.state_dict()
    if sum(getattr(each, "nbytes", 0) for each in weights.values()) > MAX_MODEL_BYTES:
        return False
    if (inputs := _held_out_inputs(task)) is None:
        return False
    device = device_of(trained)

    def outputs_of(module: nn.Module) -> dict[str, Tensor]:
        batch = arrange_inputs({name: tensor.clone() for name, tensor in inputs.items()})
        with fork_random_state():
            return name_outputs(call_module(module, batch, device), only_tensors=True)

    delivered = build_from_job(source, weights, source.signature() or Signature()).to(device)
    expected = outputs_of(trained)
    if type(delivered).__qualname__ != type(trained).__qualname__:
        return False  # The kind delivers another model, such as an encoder without its projection.
    if _are_close(expected, outputs_of(delivered)):
        return False
    return _are_close(expected, outputs_of(trained))  # A random model differs from itself.


def _held_out_inputs(task: Any) -> dict[str, Tensor] | None:
    task = next(iter(task.tasks.values())) if is_multi_task(task) else task
    dataset = next((each for each in datasets_of(task, "test") if isinstance(each, MapStyle)), None)
    if dataset is None or isinstance(dataset, Streamed):
        return None
    collate = getattr(task, "collate", None) or default_collate
    return name_inputs(gather(dataset, range(min(NUM_SAMPLES, len(dataset))), collate))


def _are_close(expected: dict[str, Tensor], found: dict[str, Tensor]) -> bool:
    for name, wanted in expected.items():
        if name not in found or found[name].shape != wanted.shape:
            return False
        wanted, given = wanted.cpu().double(), found[name].cpu().double()
        scale = float(wanted.nan_to_num(0, 0, 0).abs().max())
        if not torch.allclose(given, wanted, rtol=0, atol=TOLERANCE * scale, equal_nan=True):
            return False
    return True
