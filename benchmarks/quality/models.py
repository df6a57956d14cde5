"""The models and schedules of the tasks, as callables that a job file can name.

Shape suffixes: B is the number of samples, T of tokens in a window, and C of a table's columns.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, OneCycleLR, StepLR

from benchmarks.pace.real_tasks import NUM_CHARS, cnn
from benchmarks.quality import datasets

NUM_ENCODER_LAYERS = 3  # of MiniLM's six, so that a CPU can simulate eight hosts
NUM_ADULT_CODES = 64  # in each column


def mlp() -> nn.Module:
    return nn.Sequential(
        *(nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Dropout(0.2)),
        *(nn.Linear(128, 64), nn.ReLU(), nn.Linear(64, 10)),
    )


def padded_cnn() -> nn.Module:
    """Return the CNN with unused parameters, which make it about as large as the other models.

    A link is slowed in proportion to the model. For the CNN alone, that would be 2,500 times, and
    the few hundred bytes of a round's tallies and buffers would take longer than its update.
    """
    model = cnn()
    model.padding = nn.Parameter(torch.zeros(24_576))
    return model


def narrow_mlp() -> nn.Module:
    return nn.Sequential(
        *(nn.Flatten(), nn.Linear(784, 48), nn.ReLU()),
        *(nn.Linear(48, 48), nn.ReLU(), nn.Linear(48, 10)),
    )


class Factors(nn.Module):
    """Matrix factorisation, in which a batch touches few rows of the embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.users = nn.Embedding(datasets.NUM_USERS, 16)
        self.items = nn.Embedding(datasets.NUM_ITEMS, 16)
        nn.init.normal_(self.users.weight, std=0.1)
        nn.init.normal_(self.items.weight, std=0.1)

    def forward(self, pairs_B2: Tensor) -> Tensor:
        products: Tensor = self.users(pairs_B2[:, 0]) * self.items(pairs_B2[:, 1])
        return products.sum(1)


class Lstm(nn.Module):
    """A recurrent model that predicts the next character."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(NUM_CHARS, 32)
        self.lstm = nn.LSTM(32, 64, batch_first=True)
        self.head = nn.Linear(64, NUM_CHARS)

    def forward(self, x_BT: Tensor) -> Tensor:
        logits: Tensor = self.head(self.lstm(self.characters(x_BT))[0])
        return logits


class TableNetwork(nn.Module):
    """An embedding for each column, followed by two layers with BatchNorm."""

    def __init__(self) -> None:
        super().__init__()
        self.codes = nn.Embedding(datasets.NUM_COLUMNS * NUM_ADULT_CODES, 8)
        self.layers = nn.Sequential(
            *(nn.Linear(8 * datasets.NUM_COLUMNS, 100), nn.ReLU(), nn.BatchNorm1d(100)),
            *(nn.Linear(100, 50), nn.ReLU(), nn.BatchNorm1d(50), nn.Linear(50, 2)),
        )

    def forward(self, codes_BC: Tensor) -> Tensor:
        offsets_C = NUM_ADULT_CODES * torch.arange(datasets.NUM_COLUMNS)
        logits: Tensor = self.layers(self.codes(codes_BC + offsets_C).flatten(1))
        return logits


class Tagger(nn.Module):
    """The first layers of the pretrained MiniLM, with a new head that tags each token."""

    def __init__(self, uses_lora: bool) -> None:
        from peft import LoraConfig, inject_adapter_in_model
        from transformers import AutoModel

        super().__init__()
        self.encoder = AutoModel.from_pretrained(datasets.ENCODER, add_pooling_layer=False).train()
        del self.encoder.encoder.layer[NUM_ENCODER_LAYERS:]
        # The rows of tokens that never occur would only make the simulated exchanges costly.
        rows = self.encoder.get_input_embeddings().weight.detach()[datasets.vocabulary()]
        self.encoder.set_input_embeddings(nn.Embedding.from_pretrained(rows, freeze=False))
        if uses_lora:
            adapter = LoraConfig(r=8, lora_alpha=16, target_modules=["query", "value"])
            inject_adapter_in_model(adapter, self.encoder)
        self.head = nn.Linear(self.encoder.config.hidden_size, datasets.NUM_TAGS)

    def forward(self, x_BT: Tensor) -> Tensor:
        logits: Tensor = self.head(self.encoder(x_BT).last_hidden_state)
        return logits


def lora_tagger() -> nn.Module:
    return Tagger(uses_lora=True)


def full_tagger() -> nn.Module:
    return Tagger(uses_lora=False)


def linear(optimizer: Optimizer, num_steps: int) -> LRScheduler:
    """Decay the learning rate to zero without a warm-up, as Trainer does by default."""
    return LambdaLR(optimizer, lambda step: max(0.0, 1 - step / num_steps))


def stairs(optimizer: Optimizer, num_steps: int) -> LRScheduler:
    """Divide the learning rate by ten after each third of the run."""
    return StepLR(optimizer, step_size=num_steps // 3 + 1, gamma=0.1)


def constant(optimizer: Optimizer, num_steps: int) -> LRScheduler:
    return LambdaLR(optimizer, lambda step: 1.0)


def one_cycle(optimizer: Optimizer, num_steps: int) -> LRScheduler:
    """Rise to the optimizer's rate and fall again, while the momentum does the opposite."""
    return OneCycleLR(optimizer, optimizer.param_groups[0]["lr"], total_steps=num_steps)
