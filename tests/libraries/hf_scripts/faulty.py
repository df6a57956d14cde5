"""A Trainer or Accelerate script in which one agent computes wrong gradients."""

import os
import time

import torch
import transformers
from accelerate import Accelerator
from common import IS_AGENT, OPTIONS, OUT
from torch.utils.data import DataLoader

NUM_TRAIN, BATCH = 1_200, 12
FIRST_STEP = 30
torch.manual_seed(0)
INPUTS = torch.randn(NUM_TRAIN, 4)
TARGETS = INPUTS.sum(1) + 0.3 * torch.randn(NUM_TRAIN)
ROWS = [{"inputs": row, "labels": target} for row, target in zip(INPUTS, TARGETS, strict=True)]


def is_faulty():
    """Choose the first process of the requested kind that asks, and keep it."""
    marker = OUT.parent / "faulty"
    if not marker.exists() and bool(is_main()) == OPTIONS["in_main"]:
        (OUT.parent / f"faulty {os.getpid()}").touch()
        try:
            marker.symlink_to(f"faulty {os.getpid()}")
        except FileExistsError:
            return False
    return marker.resolve().name == f"faulty {os.getpid()}"


class Model(torch.nn.Linear):
    def forward(self, inputs, labels):
        outputs = super().forward(inputs)[:, 0]
        if outputs.requires_grad and IS_AGENT:
            outputs.register_hook(self.spoil)
        return {"loss": torch.nn.functional.mse_loss(outputs, labels)}

    def spoil(self, gradient):
        time.sleep(0.002 * len(gradient))
        if self is model and scheduler.last_epoch >= FIRST_STEP and is_faulty():
            return gradient * OPTIONS["factor"]
        return gradient


def with_trainer():
    global is_main
    arguments = transformers.TrainingArguments(
        str(OUT),
        per_device_train_batch_size=BATCH,
        num_train_epochs=1,
        max_grad_norm=0,
        report_to="none",
        use_cpu=True,
    )
    trainer = transformers.Trainer(
        model, arguments, train_dataset=ROWS, optimizers=(optimizer, scheduler)
    )
    is_main = trainer.is_world_process_zero
    trainer.train()
    trainer.save_model()


def with_accelerate():
    global is_main
    accelerator = Accelerator()
    loader = DataLoader(ROWS, BATCH, shuffle=True)
    net, steps, schedule, loader = accelerator.prepare(model, optimizer, scheduler, loader)
    is_main = lambda: accelerator.state.is_main_process  # noqa: E731
    for batch in loader:
        accelerator.backward(net(**batch)["loss"])
        steps.step()
        schedule.step()
        steps.zero_grad()
    accelerator.save_model(net, OUT)


model = Model(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
if __name__ == "__main__":
    {"trainer": with_trainer, "accelerate": with_accelerate}[OPTIONS["loop"]]()
