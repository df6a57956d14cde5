"""A script for Hugging Face's `Trainer`, which every side of the shape `trainer` runs."""

import os

import torch
import torch.nn.functional as F
from transformers import Trainer, TrainingArguments

import coterie
from benchmarks.pace import workloads
from benchmarks.pace.device import this_cell
from benchmarks.pace.shapes import SHAPES


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.paced = workloads.Paced()

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": F.cross_entropy(self.paced(input_ids), labels)}


def rows(part: str) -> list[dict[str, torch.Tensor]]:
    return [{"input_ids": tokens, "labels": label} for tokens, label in workloads.dataset(part)]


def main() -> None:
    cell = this_cell()
    train = coterie.shared_dataset("train", lambda: rows("train"))
    test = coterie.shared_dataset("test", lambda: rows("test"))
    batch = SHAPES[cell.shape].batch // (cell.hosts if cell.side == "ddp" else 1)
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=batch,
        per_device_eval_batch_size=batch,
        num_train_epochs=cell.epochs,
        eval_strategy="epoch",
        save_strategy="no",
        max_grad_norm=0.0,  # A GPU would clip, but these gradients lie in main memory.
        dataloader_num_workers=len(os.sched_getaffinity(0)) if cell.side == "loader" else 0,
        use_cpu=cell.side == "ddp",  # Without it, Trainer does not start DDP on CPUs.
        seed=cell.seed,
        report_to="none",
    )
    torch.manual_seed(cell.seed)
    model = Model()
    optimizers = workloads.optimizer(model.parameters()), None
    trainer = Trainer(
        model, arguments, train_dataset=train, eval_dataset=test, optimizers=optimizers
    )
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main()
