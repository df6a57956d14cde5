"""An Accelerate script that knows nothing of Coterie."""

import json

import common
import torch
from accelerate import Accelerator
from accelerate.tracking import GeneralTracker
from common import OPTIONS, OUT
from torch.utils.data import DataLoader


class FileTracker(GeneralTracker):
    name, requires_logging_directory, tracker = "file", False, None

    def log(self, values, step=None):
        with (OUT / "tracked.jsonl").open("a") as file:
            print(json.dumps({"step": step, **values}), file=file)


every = OPTIONS.get("step_every", 1)  # accumulation without the help of Accelerate
accelerator = Accelerator(
    gradient_accumulation_steps=2 if every == 1 else 1, log_with=FileTracker()
)
if OPTIONS.get("scaler"):
    accelerator.scaler = torch.amp.GradScaler("cpu")
if is_main := accelerator.is_main_process:
    OUT.mkdir(exist_ok=True)
accelerator.init_trackers("test")
model = common.make_model()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
test = DataLoader(common.make_rows(9, seed=1), 4, collate_fn=common.collate)
train = DataLoader(common.make_rows(21), 5, shuffle=True, collate_fn=common.collate)
model, optimizer, test, scheduler = accelerator.prepare(model, optimizer, test, scheduler)
loader = train = train if OPTIONS.get("unprepared") else accelerator.prepare(train)
next(iter(train))
if OPTIONS.get("breaks", "resume" not in OPTIONS):
    for _ in train:
        break
if "resume" in OPTIONS:
    accelerator.load_state(OPTIONS["resume"])
    loader = accelerator.skip_first_batches(train, 2)
step = 0
for _ in range(OPTIONS.get("epochs", 2)):
    model.train()
    for number, batch in enumerate(loader, 1):
        with accelerator.accumulate(model):
            loss = model(**batch).loss
            accelerator.backward(loss + 1 if OPTIONS.get("own_loss") else loss)
            if number % every:
                continue
            if accelerator.sync_gradients and accelerator.scaler is None:
                accelerator.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            step += 1
            common.after_step(step, accelerator.state.is_main_process)
            if step == 1:
                accelerator.save_state(OUT / "checkpoint-1")
    if OPTIONS.get("plateau"):  # with a metric that improves on the first agent only
        accelerator.gather(loss.detach())
        plateau.step(1 / step if is_main else 1.0)
    if OPTIONS.get("decay_on_main") and is_main:
        optimizer.param_groups[0]["lr"] /= 2
    model.eval()
    losses, loader = [], train
    for batch in test:
        with torch.no_grad():
            losses += accelerator.gather_for_metrics(model(**batch).loss.repeat(4)).tolist()
    accelerator.log({"eval_loss": sum(losses) / len(losses)}, step)
accelerator.wait_for_everyone()
model.save_pretrained(OUT, is_main_process=accelerator.is_main_process)
if is_main:
    FileTracker().log({}, step)
accelerator.end_training()
