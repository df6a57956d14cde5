"""Recognises a loop whose loss is `model(**batch).loss`, which Coterie can compute by itself."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from coterie.machine.dependencies.torch_internals import write_count
from coterie.scripts.user_loop.losses.autograd_graph import is_scaling, walk


class ModelLoss:
    """Checks on every batch that the script's loss is the same multiple of the model's own.

    >>> class Model(nn.Linear):
    ...     def forward(self, x):
    ...         return {"loss": super().forward(x).mean()}
    >>> model, batch = Model(1, 1), {"x": torch.ones(2, 1)}
    >>> seen = ModelLoss(model)
    >>> for change in (lambda loss: loss / 2, lambda loss: loss / 2 + model.weight.sum()):
    ...     seen.watch(batch)
    ...     seen.check(change(model(**batch)["loss"]))
    ...     print(seen.is_usable)
    True
    False
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self.is_usable = True
        self._scale: float | None = None
        self._losses: list[Any] = []  # of each forward pass on the current batch
        self._hook: RemovableHandle | None = None

    def watch(self, batch: Any) -> None:
        """Record the forward passes until `check` or `stop`."""
        self.stop()
        self.is_usable &= isinstance(batch, Mapping)
        if not self.is_usable:
            return
        given = _versions(batch)

        def record(_: object, args: Any, inputs: Any, output: Any) -> None:
            is_plain = not args and _versions(inputs) == given and isinstance(output, Mapping)
            loss = output.get("loss") if is_plain else None
            self._losses.append((loss, getattr(loss, "grad_fn", None)))

        self._hook = self._model.register_forward_hook(record, with_kwargs=True)

    def stop(self) -> None:
        """Remove the hook, which must not be copied or saved with the model."""
        if self._hook is not None:
            self._hook.remove()
        self._hook = None
        self._losses = []

    def check(self, loss: Tensor) -> None:
        """Compare the loss of a backward pass with the recorded one."""
        own, own_node = self._losses[0] if len(self._losses) == 1 else (None, None)
        self.stop()
        is_multiple = own_node in walk(loss.grad_fn, is_scaling)
        if own is None or not is_multiple or own_node is not own.grad_fn:
            self.is_usable = False
            return
        scale = 1.0 if loss is own else float(torch.autograd.grad(loss, own, retain_graph=True)[0])
        self.is_usable &= self._scale in (None, scale)
        self._scale = scale

    def compute(self, batch: Any) -> Tensor:
        """Return the loss that the script would compute on a batch."""
        loss: Tensor = self._model(**batch)["loss"] * self._scale
        return loss


def _versions(batch: Mapping[str, Any]) -> dict[str, tuple[int, int]]:
    return {
        key: (id(value), write_count(value) if isinstance(value, Tensor) else 0)
        for key, value in batch.items()
    }
