"""Imitates a script's loop on a copy of its model, to measure speed and memory.

The script's own code cannot run on a copy, so the loader's batches go through the model with a
dummy loss. Timings of the real loop soon replace these measurements.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.debug_log import log_fallback
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.dependencies.torch_internals import remove_user_hooks
from coterie.rounds.agents.profiling.tensors import tensors_in
from coterie.scripts.user_loop.batches.drawn_batches import DrawnSamples
from coterie.scripts.user_loop.batches.prefetch import fetch_batch
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.losses.outer_values import OuterValues
from coterie.scripts.user_loop.proxies import SteppedByScript
from coterie.scripts.user_loop.steps.multi_optimizer import Several
from coterie.scripts.user_loop.wrappers import PreparedObjects
from coterie.tasks.datasets.samples import MapStyle, to_device
from coterie.training.learner import LearnerSetup
from coterie.training.shared_frozen import copy_sharing_frozen
from coterie.types import Batch


class DryRunTask:
    """A task made of a script's model and loader, with a dummy loss and no metrics."""

    def __init__(self, name: str, prepared: PreparedObjects, example: Sequence[int] = ()) -> None:
        self.name = name
        self._prepared = prepared
        self._example = example  # a batch, if not all samples can be collated together

    @property
    def train(self) -> MapStyle:
        return self._prepared.samples

    @property
    def num_train(self) -> int:
        return len(self.train)

    def build(self) -> nn.Module:
        model = copy_sharing_frozen(self._prepared.uncompiled_model)
        for module in model.modules():  # They would record or print the calls of this copy.
            remove_user_hooks(module)
        return model

    def fetch(self, indices: Sequence[int]) -> Batch:
        if self._example:
            indices = [self._example[index % len(self._example)] for index in indices]
        return Batch(fetch_batch(self._prepared.loader, indices, self.train), len(indices))

    def sample(self, model: nn.Module, rng: torch.Generator, size: int) -> Batch:
        # A stream is read up to the last of these samples, and may be endless.
        num = min(size, self.num_train) if self._prepared.is_stream else self.num_train
        drawn_B: list[int] = torch.randint(num, (size,), generator=rng).tolist()
        return self.fetch(drawn_B)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return a finite dummy loss that takes about as long as the script's own."""
        parameters = [p for p in model.parameters() if p.requires_grad]
        outer = OuterValues(model)
        try:
            outputs = tensors_in(outputs_of(model, to_device(batch.data, parameters[0].device)))
            means = [output.float().mean() for output in outputs if output.requires_grad]
            total = torch.stack(means).sum()
        except Exception:  # the script calls its model in another way: about as much arithmetic
            log_fallback("The model's speed is estimated without calling it.")
            squares = [p.square().sum() for p in parameters for _ in range(batch.size)]
            total = torch.stack(squares).sum()
        outer.restore()
        # A mean of outputs has no minimum, so the copy would diverge. Masked logits are infinite.
        return total.nan_to_num().tanh()

    def score(self, model: nn.Module) -> dict[str, float]:
        """Return no metrics, because the script computes its own."""
        return {}


def outputs_of(model: nn.Module, data: Any) -> Any:
    """Call a model on the first elements of a batch, or on a mapping as keyword arguments.

    >>> outputs_of(nn.Identity(), [torch.ones(1), torch.zeros(1)])
    tensor([1.])
    >>> outputs_of(nn.L1Loss(), [torch.ones(1), torch.zeros(1), "a label"])
    tensor(1.)
    """
    if isinstance(data, Mapping):
        return model(**data)
    if not isinstance(data, tuple | list):
        return model(data)
    parameters = signature_of(model.forward).parameters.values()
    required = [p for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD and p.default is p.empty]
    return model(*data[: max(1, len(required))])


def similar_optimizer(
    optimizer: Optimizer, originals: Sequence[Tensor], copies: Sequence[nn.Parameter]
) -> Optimizer:
    """Build an optimizer of the same class for copied parameters, or SGD if that fails.

    Each of several optimizers gets the copies of its own parameters, since some take matrices only.
    """
    if isinstance(optimizer, Several):
        return Several([similar_optimizer(part, originals, copies) for part in optimizer.parts])
    if isinstance(optimizer, SteppedByScript):
        return similar_optimizer(optimizer._inner, originals, copies)
    copy_of = {id(original): each for original, each in zip(originals, copies, strict=True)}
    own_ids = [id(p) for group in optimizer.param_groups for p in group["params"]]
    own_copies = [copy_of[key] for key in own_ids if key in copy_of]
    kind: Any = type(optimizer)
    try:
        accepted = signature_of(kind).parameters  # AdamW has defaults that it does not take
        options = {k: value for k, value in optimizer.defaults.items() if k in accepted}
        return kind(own_copies, **options)  # type: ignore[no-any-return]
    except Exception:  # its constructor takes other arguments
        return torch.optim.SGD(own_copies)


def setup_from_script(
    name: str, prepared: PreparedObjects, user_loop: ScriptLoop, seed: int
) -> LearnerSetup:
    """Return the setup of the learner that follows a script, and of its profiled copies."""
    originals = [p for p in prepared.uncompiled_model.parameters() if p.requires_grad]
    order = user_loop.order
    is_drawn = isinstance(prepared.samples, DrawnSamples)
    example = next(order.latest_batches()) if order and (is_drawn or not order.is_regular) else ()
    return LearnerSetup(
        task=DryRunTask(name, prepared, example),
        optimizer=partial(similar_optimizer, prepared.optimizer, originals),
        scheduler_every="step",
        device=str(originals[0].device),  # which `prepare` or the script has chosen
        seed=seed,
        user_loop=user_loop,
        stable_shares=prepared.needs_stable_shares and user_loop.calls is None,
    )
