"""Runs a whole model up to its head, so that logits can be computed for a few tokens at a time.

Models scale, cap or mask the output of their head in many ways. For each chunk, the model's own
`forward` therefore runs again, while the module with the blocks returns its earlier output.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from coterie.llm.training.attention import probe_tokens, row_arguments
from coterie.llm.training.chunked_loss import Head
from coterie.llm.training.model_parts import parts_of
from coterie.machine.compute.torch_device import is_out_of_memory
from coterie.machine.dependencies.torch_modules import accepts, eval_mode

TOLERANCE = 0.02  # of the largest logit, for the rounding of one product in 16 bits

_can_defer = weakref.WeakKeyDictionary[nn.Module, bool]()


class _ReachedHead(BaseException):
    """Ends a pass. It is no Exception, so that the model cannot catch it by accident."""


def label_logits(model: nn.Module, arguments: Mapping[str, Any], positions_L: Tensor) -> Tensor:
    """Return logits of the shape (1, L, V), and skip the head at other positions if possible."""
    if accepts(model, "logits_to_keep"):
        logits: Tensor = model(**arguments, logits_to_keep=positions_L).logits
        return logits
    all_logits: Tensor = model(**arguments).logits
    return all_logits[:, positions_L]


def run_to_head(
    model: nn.Module, arguments: Mapping[str, Any], positions_L: Tensor
) -> tuple[Tensor, Head]:
    """Return the head's inputs at some positions, and the function that turns them into logits."""
    parts = parts_of(model)
    head = parts.head
    selects = accepts(model, "logits_to_keep")
    assert head is not None
    returned: dict[str, Any] = {}

    def keep(body: nn.Module, _: object, output: Any) -> None:
        returned.update(body=body, output=output)  # The outermost module returns last.

    def stop(_: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        returned["hidden"] = inputs[0]
        raise _ReachedHead

    with ExitStack() as hooks:
        for body in parts.bodies:
            hooks.enter_context(body.register_forward_hook(keep))
        hooks.enter_context(head.register_forward_pre_hook(stop))
        try:
            label_logits(model, arguments, positions_L)
        except _ReachedHead:
            hidden = returned.pop("hidden")
    last = {"logits_to_keep": 1} if selects else {}

    def logits_of(chunk: Tensor) -> Any:
        with (
            _with_forward(returned["body"], lambda *_, **__: returned["output"]),
            head.register_forward_pre_hook(lambda _, inputs: (chunk, *inputs[1:])),
        ):
            return model(**arguments, **last).logits

    return hidden if selects else hidden[:, positions_L], logits_of


def can_defer_head(model: nn.Module) -> bool:
    """Return whether `run_to_head` gives the model's logits. This is tested once for each model."""
    if model not in _can_defer:
        try:
            with eval_mode(model):
                _can_defer[model] = _gives_same_logits(model)
        except Exception as error:  # The model may not call its head, or may reshape the logits.
            if is_out_of_memory(error):
                raise
            _can_defer[model] = False
    return _can_defer[model]


def _gives_same_logits(model: nn.Module) -> bool:
    tokens_T = probe_tokens(model)
    arguments = row_arguments(tokens_T, [len(tokens_T)])
    positions_L = torch.arange(1 - len(tokens_T), 0, device=tokens_T.device)
    expected = label_logits(model, arguments, positions_L).float()
    hidden, logits_of = run_to_head(model, arguments, positions_L)
    found = torch.cat([logits_of(chunk) for chunk in torch.split(hidden, 4, dim=1)], 1).float()
    if found.shape != expected.shape or found.is_meta:
        return found.shape == expected.shape
    return torch.allclose(found, expected, 0, TOLERANCE * float(expected.nan_to_num(0, 0, 0).max()))


@contextmanager
def _with_forward(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    own = vars(module).get("forward")
    module.forward = forward
    try:
        yield
    finally:
        del module.forward
        if own is not None:
            module.forward = own
