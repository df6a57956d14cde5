"""A Trainer or Accelerate script that records each sample that it trains, with its rate."""

import functools
import json
import os
import signal
import time

import common
import psutil
import torch
import transformers
from accelerate import Accelerator
from common import IS_AGENT, OPTIONS, OUT
from safetensors.torch import load_file
from torch.utils.data import DataLoader

NUM_TRAIN = OPTIONS.pop("samples", 323)  # An epoch's last step has one short batch.
STEP_S = OPTIONS.pop("step_s", 0.02) * IS_AGENT
SIGNALS = OPTIONS.pop("signals", [])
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
            loss.register_hook(lambda _: self.record(ids, loss.item()))
        return {"loss": loss}

    def record(self, ids, loss):
        time.sleep(STEP_S)
        if self is model:  # and not a copy that is timed
            write("trained", ids=ids.tolist(), step=scheduler.last_epoch, loss=loss)
            for step in common.KILLS:
                if began_as_main() and scheduler.last_epoch >= step:
                    common.die_once(step)
            for step, target in SIGNALS:
                if scheduler.last_epoch >= step and is_main():
                    signal_once(step, target)


@functools.cache
def began_as_main():
    """Ask only once, because a question at the time of a failure restarts all scripts."""
    return bool(is_main())


def signal_once(step, target):
    """Stop the test's command, or kill the coordinator that it has started."""
    marker = OUT.parent / f"signalled {step}"
    if IS_AGENT and not marker.exists():
        marker.touch()
        command = psutil.Process(int((OUT.parent / "command.pid").read_text()))
        if target == "command":
            command.terminate()
        else:
            (coordinator,) = (p for p in command.children() if "coordinator" in str(p.cmdline()))
            coordinator.kill()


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


@torch.no_grad()
def evaluate(net, loader, step):
    for batch in loader:
        loss = float(net(**batch)["loss"])
        if not common.IS_RESTARTED:
            write("evaluated", step=step, loss=loss)


def with_accelerate():
    global is_main
    accelerator = Accelerator(gradient_accumulation_steps=2)
    is_main = lambda: accelerator.state.is_main_process  # noqa: E731
    loaders = DataLoader(ROWS[:NUM_TRAIN], 4, shuffle=True), DataLoader(ROWS[NUM_TRAIN:], 32)
    net, steps, schedule, train, test = accelerator.prepare(model, optimizer, scheduler, *loaders)
    step = 0
    flags = []
    if OPTIONS.get("flags"):
        signal.signal(signal.SIGTERM, lambda *_: flags.append(step))
    for _ in range(epochs):
        for batch in train:
            if step in OPTIONS.get("inspects", ()):
                write("evaluated", step=step, loss=held_out_loss(model.state_dict()))
            with accelerator.accumulate(net):
                loss = net(**batch)["loss"]
                accelerator.backward(loss + 1 if OPTIONS.get("own_loss") else loss)
                steps.step()
                schedule.step()
                steps.zero_grad()
            if not accelerator.sync_gradients:
                continue
            step += 1
            if step == OPTIONS.get("unfreezes"):
                model.bias.requires_grad_()
            if step in OPTIONS.get("evaluates", ()):
                evaluate(net, test, step)
                accelerator.save_state(OUT / f"checkpoint-{step}")
            if flags or step == OPTIONS.get("max_steps"):
                write("left", step=step)
                break
        evaluate(net, test, step)
        if flags:
            break
    accelerator.save_model(net, OUT)


epochs = OPTIONS.pop("epochs", 2)
model = Model(4, 1)
if OPTIONS.pop("batch_norm", False):
    model.norm = torch.nn.BatchNorm1d(4, affine=False)
model.bias.requires_grad_("unfreezes" not in OPTIONS)
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.1 ** (8 / NUM_TRAIN / epochs))
{"trainer": with_trainer, "accelerate": with_accelerate}[OPTIONS.pop("loop")]()
if is_main():
    write("saved", loss=held_out_loss(load_file(OUT / "model.safetensors")))
