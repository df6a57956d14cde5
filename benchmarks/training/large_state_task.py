"""Large models with little data, so that `large_state` spends its time on saving."""

from __future__ import annotations

import time
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

NUM_FEATURES, NUM_CLASSES, NUM_TOKENS = 64, 10, 8


def network(width: int) -> nn.Module:
    """Return a network of about 5 * width ** 2 parameters."""
    hidden = [module for _ in range(5) for module in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(nn.Linear(NUM_FEATURES, width), *hidden, nn.Linear(width, NUM_CLASSES))


def vectors() -> TensorDataset:
    inputs = torch.randn(24, NUM_FEATURES, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs[:, :NUM_CLASSES].argmax(1))


def tokens() -> TensorDataset:
    ids = torch.randint(1000, (12, NUM_TOKENS + 1), generator=torch.Generator().manual_seed(0))
    return TensorDataset(ids[:, :-1], ids[:, -1])


class NextToken(nn.Module):
    """distilgpt2, which logs the time from the end of each evaluation to the next step."""

    def __init__(self, log: str) -> None:
        from transformers import AutoModelForCausalLM

        super().__init__()
        self.model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
        self._log, self._evaluated_s = Path(log), 0.0

    def forward(self, ids: Tensor) -> Tensor:
        if self.training and self._evaluated_s:
            with self._log.open("a") as file:
                print(time.monotonic() - self._evaluated_s, file=file)
        logits: Tensor = self.model(ids, logits_to_keep=1).logits[:, -1]
        self._evaluated_s = 0.0 if self.training else time.monotonic()
        return logits
