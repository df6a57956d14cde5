"""A Trainer or Accelerate script that records each sample that it trains, with its rate."""

import json
import os
import time

import common
import torch
import transformers
from accelerate import Accelerator
from common import IS_AGENT, OPTIONS, OUT
from safetensors.torch import load_file
from torch.utils.data import DataLoader

NUM_TRAIN = OPTIONS.pop("samples", 323)  # An epoch's last step has one short batch.
STEP_S = OPTIONS.pop("step_s", 0.02) * IS_AGENT
torch.manual_seed(0)
INPUTS = torch.randn(NUM_TRAIN + 32, 4)
TARGETS = INPUTS.sum(1) + 0.3 * torch.randn(len(INPUTS))
ROWS = [{"ids": torch.tensor(at), "labels": target} for at, target in enumerate(TARGETS)]


def write(name, **values):
    OUT.mkdir(exist_ok=True)
    with (OUT / f"{name}.jsonl").open("a") as file:
        print(json.dumps({"pid": os.getpid(), **values}), file=file)


class Model(torch.nn.Linear):
    def forward(self, ids, labels):
        loss = torch.nn.functional.mse_loss(super().forward(INPUTS[ids])[:, 0], labels)
        if loss.requires_grad:
            loss.register_hook(lambda _: self.record(ids))
        return {"loss": loss}

    def record(self, ids):
        time.sleep(STEP_S)
        if self is model:  # and not a copy that is timed
            write("trained", ids=ids.tolist(), step=scheduler.last_epoch)
            for step in common.KILLS:
                if scheduler.last_epoch >= step and is_main():
                    common.die_once(step)


def held_out_loss(weights):
    predictions = INPUTS[NUM_TRAIN:] @ weights["weight"][0] + weights["bias"]
    return float((predictions - TARGETS[NUM_TRAIN:]).square().mean())


class Evaluations(transformers.TrainerCallback):
    def on_evaluate(self, args, state, control, **_):
        write("evaluated", step=state.global_step, loss=held_out_loss(model.state_dict()))


def with_trainer():
    global is_main
    options = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2}
    options |= {"eval_strategy": "steps", "eval_steps": 30, "save_steps": 30, "logging_steps": 2}
    options |= {
        "num_train_epochs": epochs,
        "max_grad_norm": 5,
        "report_to": "none",
        "use_cpu": True,
    }
    trainer = transformers.Trainer(
        model,
        transformers.TrainingArguments(str(OUT), **options | OPTIONS),
        train_dataset=ROWS[:NUM_TRAIN],
        eval_dataset=ROWS[NUM_TRAIN:],
        callbacks=[Evaluations()],
        optimizers=(optimizer, scheduler),
    )
    is_main = trainer.is_world_process_zero
    trainer.train()
    trainer.save_model()
    trainer.save_state()


def with_accelerate():
    global is_main
    accelerator = Accelerator(gradient_accumulation_steps=2)
    is_main = lambda: accelerator.is_main_process  # noqa: E731
    loaders = DataLoader(ROWS[:NUM_TRAIN], 4, shuffle=True), DataLoader(ROWS[NUM_TRAIN:], 32)
    net, steps, schedule, train, test = accelerator.prepare(model, optimizer, scheduler, *loaders)
    step = 0
    for _ in range(epochs):
        for batch in train:
            with accelerator.accumulate(net):
                loss = net(**batch)["loss"]
                accelerator.backward(loss + 1 if OPTIONS.get("own_loss") else loss)
                steps.step()
                schedule.step()
                steps.zero_grad()
            step += accelerator.sync_gradients
            if step == OPTIONS.get("max_steps"):
                break
        with torch.no_grad():
            for batch in test:
                loss = float(net(**batch)["loss"])
                if not common.IS_RESTARTED:
                    write("evaluated", step=step, loss=loss)
    accelerator.save_model(net, OUT)


epochs = OPTIONS.pop("epochs", 2)
model = Model(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.1 ** (8 / NUM_TRAIN / epochs))
{"trainer": with_trainer, "accelerate": with_accelerate}[OPTIONS.pop("loop")]()
if is_main():
    write("saved", loss=held_out_loss(load_file(OUT / "model.safetensors")))
