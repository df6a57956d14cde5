"""The workloads of the fine-tuning benchmark: the example's models, data and optimizers.

Two things differ from the example, so that arms can be compared after few steps. An epoch is
`EPOCH_STEPS` steps on samples that are drawn anew, since models are scored after each. And there is
no dropout, so that arms which take the same steps have the same losses. The example's folder has to
be in PYTHONPATH.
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
from coterie.tasks.passes import Transformed
from coterie.training.random_state import initial_seed
from coterie.training.sample_order import EpochNumberedOrder

EXAMPLE = Path(pretrained.__file__).parent
EPOCH_STEPS = 16
BLOCK = 32  # tokens of a sample


@dataclass(frozen=True)
class Workload:
    """A job of the example, and the data that take the place of its own."""

    job_file: str
    train: Callable[[], Dataset]
    test: Callable[[], Dataset]

    @property
    def job(self) -> Job:
        """As the example has it."""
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
    """The example's model, without dropout."""
    ref = WORKLOADS[workload].job.task.model
    net = getattr(pretrained, ref.call.partition(":")[2])(**ref.kwargs)
    for module in net.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
    return net.train()


def train_set(workload: str) -> Transformed:
    """The samples of one epoch, which are others in each."""
    whole, batch = WORKLOADS[workload].train(), WORKLOADS[workload].job.batch
    return Transformed(range(EPOCH_STEPS * batch), lambda _: whole[random.randrange(len(whole))])


def test_set(workload: str) -> Dataset:
    """Held-out samples."""
    return WORKLOADS[workload].test()


def likelihood(logits: Tensor, labels: Tensor) -> float:
    """exp(−loss): a run of ours ends by a metric of which higher is better."""
    if labels.dim() > 1:
        logits, labels = logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten()
    return float(torch.exp(-F.cross_entropy(logits, labels)))


def begin(workload: str, seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    """The model with which every arm begins, and its optimizer."""
    with initial_seed(seed):
        net = model(workload)
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]
    return net, torch.optim.AdamW(trained, **WORKLOADS[workload].job.optimizer.kwargs)


def batches(workload: str, seed: int, rank: int, num_ranks: int) -> Iterator[dict[str, Any]]:
    """A rank's equal part of each step, for ever, in the order of a run of ours."""
    data, data_epoch = train_set(workload), 0
    batch = len(data) // EPOCH_STEPS
    while True:
        order = EpochNumberedOrder(len(data), seed).indices(data_epoch, [(0, len(data))])
        for start in range(0, len(data), batch):
            yield default_collate([data[i] for i in order[start : start + batch][rank::num_ranks]])
        data_epoch += 1


@torch.no_grad()
def held_out_loss(net: nn.Module, test: Dataset) -> float:
    """The model's own loss on all held-out samples."""
    return float(net(**default_collate([test[i] for i in range(len(test))])).loss)
