"""A framework's script keeps its variables and files over a resume and the loss of an agent."""

import pytest

pytest.importorskip("lightning", reason="nox -s libraries installs it")
pytestmark = [pytest.mark.processes, pytest.mark.slow]

START = """
import os, sys, time
from pathlib import Path
import torch
FOLDER, NUM_EPOCHS = Path(sys.argv[1]), int(sys.argv[2])
FOLDER.mkdir(exist_ok=True)
torch.manual_seed(0)
x = torch.randn(32, 2)
history = []
def note(layer, *more):
    history.append(" ".join(f"{each:.3f}" for each in (layer.weight.norm(), *more)))
def append_row():
    with open(FOLDER / "log.txt", "a") as log:
        print(history, file=log)
"""
END = """
(FOLDER / "history.txt").write_text(str(history))
"""
ACCELERATE = """
import accelerate
def main():
    accelerator, model = accelerate.Accelerator(), torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    loader = torch.utils.data.DataLoader(x, 8)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    start, total = 0, 0.0
    # before loading
    for path in sorted(FOLDER.glob("epoch-*"))[-1:]:
        start = int(path.read_text()) + 1
    for epoch in range(start, NUM_EPOCHS):
        for batch in loader:
            loss = torch.nn.functional.mse_loss(model(batch), batch[:, :1])
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            total += loss.item()
        scheduler.step()
        note(model, total, *scheduler.get_last_lr())
        if accelerator.is_main_process:
            append_row()
            (FOLDER / f"epoch-{epoch:02}").write_text(str(epoch))
            for path in sorted(FOLDER.glob("epoch-*"))[:-2]:
                path.unlink()
        # after an epoch
main()
"""
TRAINER = """
import transformers
class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": torch.nn.functional.mse_loss(super().forward(x), x[:, :1])}
class Notes(transformers.TrainerCallback):
    def on_epoch_begin(self, args, state, control, **others):
        history.append("begin")
    def on_epoch_end(self, args, state, control, model, **others):
        note(model)
        if state.is_world_process_zero:
            append_row()
arguments = transformers.TrainingArguments(
    "out", num_train_epochs=NUM_EPOCHS, learning_rate=0.01, lr_scheduler_type="constant",
    save_strategy="no", use_cpu=True, train_sampling_strategy="sequential",
)
rows = [{"x": row} for row in x]
transformers.Trainer(Model(2, 1), arguments, train_dataset=rows, callbacks=[Notes()]).train()
"""
LIGHTNING = """
import lightning
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)
    def training_step(self, batch):
        return torch.nn.functional.mse_loss(self.layer(batch), batch[:, :1])
    def on_train_epoch_start(self):
        history.append("begin")
    def on_train_epoch_end(self):
        note(self.layer)
        lightning.pytorch.utilities.rank_zero_only(append_row)()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)
trainer = lightning.Trainer(max_epochs=NUM_EPOCHS, logger=False, enable_checkpointing=False)
trainer.fit(Model(), torch.utils.data.DataLoader(x, 8))
"""
SCRIPTS = {"accelerate": ACCELERATE, "trainer": TRAINER, "lightning": LIGHTNING}
# The second agent dies after epoch 2, and its next set-up lasts until the first has saved epoch 4.
DIES = """def wait_for(name):
            while not os.path.exists(f"{os.environ['MARKS']}/{name}"):
                time.sleep(0.05)
        if accelerator.is_main_process:
            os.system(f"touch $MARKS/{epoch}")
            if epoch == 3:
                wait_for("returned")
            if epoch >= 4 and not os.path.exists(f"{os.environ['MARKS']}/joined"):
                time.sleep(0.3)
        elif epoch == 2 and not os.path.exists(f"{os.environ['MARKS']}/died"):
            os.system("touch $MARKS/died")
            os.kill(os.getpid(), 9)
        elif epoch == 4:
            os.system("touch $MARKS/joined")
"""
RETURNS = """if os.path.exists(f"{os.environ['MARKS']}/died"):
        os.system("touch $MARKS/returned; until [ -e $MARKS/LAST ]; do sleep 0.05; done")
"""


def run(desk, num_epochs, *options):
    words = "run", "--agents", 2, "--exact", "--set", "agents.use_all=true", *options
    finished = desk.run(*words, "small.py", "shared", num_epochs)
    assert finished.code == 0, finished.out + finished.err


def files_in(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


def plain_files(desk, script, num_epochs):
    (desk.folder / "plain.py").write_text(START + script + END)
    assert desk.finish(desk.python("plain.py", f"plain-{num_epochs}", num_epochs)).code == 0
    return files_in(desk.folder / f"plain-{num_epochs}")


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_finished_run_is_resumed_with_as_many_epochs_and_with_more(desk, name):
    (desk.folder / "small.py").write_text(START + SCRIPTS[name] + END)
    run(desk, 3)
    finished = files_in(desk.folder / "shared")
    run(desk, 3, "--resume")
    assert files_in(desk.folder / "shared") == finished
    run(desk, 5, "--resume")
    assert files_in(desk.folder / "shared") == plain_files(desk, SCRIPTS[name], 5)


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_run_is_resumed_after_a_limit(desk, name):
    (desk.folder / "small.py").write_text(START + SCRIPTS[name] + END)
    run(desk, 5, "--epochs", 3)
    run(desk, 5, "--resume", "--epochs", 9)
    assert files_in(desk.folder / "shared") == plain_files(desk, SCRIPTS[name], 5)


@pytest.mark.parametrize(("last", "num_epochs"), [("4", 16), ("never", 6)])
def test_the_main_process_saves_and_deletes_during_another_set_up(
    desk, monkeypatch, tmp_path_factory, last, num_epochs
):
    monkeypatch.setenv("MARKS", str(marks := tmp_path_factory.mktemp("marks")))
    script = ACCELERATE.replace("# before loading", RETURNS.replace("LAST", last))
    (desk.folder / "small.py").write_text(START + script.replace("# after an epoch", DIES) + END)
    try:
        run(desk, num_epochs)
    finally:
        (marks / "never").touch()
    assert (marks / "joined").exists() == (last == "4")
    assert files_in(desk.folder / "shared") == plain_files(desk, ACCELERATE, num_epochs)
