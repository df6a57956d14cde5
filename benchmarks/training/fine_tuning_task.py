"""The models, data and optimizers of the fine-tuning example, adapted for short runs.

An epoch is `EPOCH_STEPS` steps on freshly drawn samples, because the model is evaluated after each
epoch. Dropout is off, so that arms with the same steps have the same losses. The example's folder
must be in PYTHONPATH.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pretrained
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Dataset, default_collate

from coterie.config.job import Job, load_job
from coterie.tasks.datasets.passes import Transformed
from coterie.training.random_state import initial_seed
from coterie.training.sample_order import EpochNumberedOrder

EXAMPLE = Path(pretrained.__file__).parent
EPOCH_STEPS = 16
BLOCK = 32  # tokens of a sample


@dataclass(frozen=True)
class Workload:
    job_file: str
    train: Callable[[], Dataset]
    test: Callable[[], Dataset]

    @property
    def job(self) -> Job:
        return load_job(EXAMPLE / self.job_file)


TEXTS = (
    partial(pretrained.train_text, block=BLOCK),
    partial(pretrained.held_out_text, block=BLOCK, num_blocks=32),
)
WORKLOADS = {
    "gpt2": Workload("gpt2.yaml", *TEXTS),
    "lora": Workload("gpt2_lora.yaml", *TEXTS),
    "images": Workload(
        "images.yaml", pretrained.Clothes, partial(pretrained.Clothes, "t10k", num_images=192)
    ),
}


def model(workload: str) -> nn.Module:
    ref = WORKLOADS[workload].job.task.model
    net = getattr(pretrained, ref.call.partition(":")[2])(**ref.kwargs)
    for module in net.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    return net.train()


def train_set(workload: str) -> Transformed:
    whole, batch = WORKLOADS[workload].train(), WORKLOADS[workload].job.batch
    return Transformed(range(EPOCH_STEPS * batch), lambda _: whole[random.randrange(len(whole))])


def test_set(workload: str) -> Dataset:
    return WORKLOADS[workload].test()


def likelihood(logits: Tensor, labels: Tensor) -> float:
    """Compute exp(−loss), because a job can only stop at a metric that rises."""
    if labels.dim() > 1:
        logits, labels = logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten()
    return float(torch.exp(-F.cross_entropy(logits, labels)))


def begin(workload: str, seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    with initial_seed(seed):
        net = model(workload)
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]
    return net, torch.optim.AdamW(trained, **WORKLOADS[workload].job.optimizer.kwargs)


def batches(workload: str, seed: int, rank: int, num_ranks: int) -> Iterator[dict[str, Any]]:
    """Yield a rank's equal part of each batch forever, in the order that Coterie uses."""
    data, data_epoch = train_set(workload), 0
    batch = len(data) // EPOCH_STEPS
    while True:
        order = EpochNumberedOrder(len(data), seed).indices(data_epoch, [(0, len(data))])
        for start in range(0, len(data), batch):
            yield default_collate([data[i] for i in order[start : start + batch][rank::num_ranks]])
        data_epoch += 1


@torch.no_grad()
def held_out_loss(net: nn.Module, test: Dataset) -> float:
    return float(net(**default_collate([test[i] for i in range(len(test))])).loss)
