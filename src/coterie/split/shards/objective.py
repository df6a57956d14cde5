"""A shard whose loss is a function of log-probabilities, as in DPO, GRPO and distillation.

Shape suffixes: T tokens of a row, L labels, K tokens that are scored for each.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from coterie.llm.training.token_logprobs import frozen_head_logprobs, token_logprobs, top_logprobs
from coterie.llm.training.token_tree import TokenTree
from coterie.machine.dependencies.torch_modules import base_model
from coterie.split.shards.causal_lm import CausalShard


class ObjectiveShard:
    """Computes rows that `Row` has packed. It stays in evaluation mode, which turns dropout off.

    A row in which no position is shared may hold several examples even if the model cannot pack
    them, because a pair needs one loss. They are then computed one after the other.
    """

    def __init__(
        self, shard: CausalShard, loss: Callable[..., Tensor] | None, temperature: float = 1.0
    ) -> None:
        self._shard = shard
        self._loss = loss
        self._temperature = temperature
        self._uses_adapter = True
        has_reference = loss is not None and base_model(shard.model) is not shard.model
        trained = shard.trained_parameters().values() if has_reference else ()
        self._initial = {each: each.detach().clone() for each in trained}
        self.model: nn.Module = shard.model
        self.num_exact_channels = shard.num_exact_channels

    def trained_parameters(self) -> dict[str, nn.Parameter]:
        """Return the shard's trainable parameters under their names in the whole model."""
        return self._shard.trained_parameters()

    def use_adapter(self, is_used: bool) -> None:
        """Compute with the trained adapter, or else as the model from which the run has started.

        That model is the reference of DPO and of the KL penalty. It includes an earlier adapter.
        """
        self._uses_adapter = is_used

    @contextmanager
    def _chosen_weights(self) -> Iterator[None]:
        """Swap in the reference for one pass, so that the optimizer and snapshots never see it."""
        trained = {} if self._uses_adapter else {each: each.data for each in self._initial}
        try:
            for parameter in trained:
                parameter.data = self._initial[parameter]
            yield
        finally:
            for parameter, values in trained.items():
                parameter.data = values

    def embed(self, tokens_T: Tensor, positions_T: Tensor, *, seed: int = 0) -> Tensor:
        """Return the input of the first shard."""
        with self._chosen_weights():
            if self._shard.can_pack:
                return self._shard.embed(tokens_T, positions_T)
            lengths = _lengths(positions_T)
            parts = (torch.split(each, lengths) for each in (tokens_T, positions_T))
            return torch.cat([*map(self._shard.embed, *parts)], 1)

    def run_blocks(self, hidden: Tensor, positions_T: Tensor, **options: Any) -> Tensor:
        """Run the shard's blocks on a row."""
        run = self._chosen_weights()(self._shard.run_blocks)
        lengths = _lengths(positions_T)
        if not self._shard.can_pack:
            parts = torch.split(hidden, lengths, 1), torch.split(positions_T, lengths)
            return torch.cat([run(*each, **options) for each in zip(*parts, strict=True)], 1)
        if ((positions_T.diff() != 1) & (positions_T[1:] > 0)).any():
            tree = TokenTree(positions_T, self._shard.device)
            return run(hidden, positions_T, token_tree=tree, **options)
        return run(hidden, positions_T, example_lengths=lengths, **options)

    def summed_loss(
        self, hidden: Tensor, positions_L: Tensor, labels: Tensor, /, **inputs: Tensor
    ) -> Tensor:
        """Return the objective's loss, given a label or K candidates for each position."""
        assert self._loss is not None
        on_device = {name: each.to(self._shard.device) for name, each in inputs.items()}
        return self._loss(self.logprobs(hidden, positions_L, labels), **on_device)

    def logprobs(self, hidden: Tensor, positions_L: Tensor, labels: Tensor) -> Tensor:
        """Return the log-probabilities of the labels, in their shape."""
        shard = self._shard
        tokens_LK = labels.view(len(labels), -1)
        hidden = hidden.to(shard.device)
        needs_gradient = hidden.requires_grad and torch.is_grad_enabled()
        if needs_gradient and labels.ndim == 1 and not shard.trains_ends:
            return frozen_head_logprobs(
                self._logits, hidden, positions_L, labels, shard.logit_tokens
            )
        found_LK = token_logprobs(self._logits, hidden, positions_L, tokens_LK, shard.logit_tokens)
        return found_LK.view(labels.shape)

    def _logits(self, hidden: Tensor) -> Tensor:
        with self._chosen_weights():
            logits = self._shard.logits(hidden)
        return logits if self._temperature == 1 else logits.float() / self._temperature

    def top_logprobs(
        self, hidden: Tensor, positions_L: Tensor, num_top: int, limit: int
    ) -> tuple[Tensor, Tensor]:
        """Return the log-probabilities and the ids of the most likely tokens below `limit`."""
        shard = self._shard
        hidden = hidden.to(self._shard.device)
        return top_logprobs(shard.logits, hidden, positions_L, num_top, limit, shard.logit_tokens)


def _lengths(positions_T: Tensor) -> list[int]:
    starts = (positions_T == 0).nonzero()[:, 0]
    return starts.diff(append=torch.tensor([len(positions_T)])).tolist()
