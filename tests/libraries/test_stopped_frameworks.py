"""Ctrl-C interrupts a framework's training, and a resume gives the weights of plain Python."""

import pytest
import torch

from tests.support.stopped_scripts import stop_and_resume, write_script

pytest.importorskip("lightning", reason="nox -s libraries installs it")
pytestmark = [pytest.mark.processes, pytest.mark.slow]

TRAINER = """
import transformers
class Model(torch.nn.Linear):
    def forward(self, x):
        dawdle()
        return {"loss": torch.nn.functional.mse_loss(super().forward(x), x[:, :1])}
model = Model(2, 1)
arguments = transformers.TrainingArguments(
    "out", num_train_epochs=10, learning_rate=0.01, save_strategy="no", use_cpu=True
)
train = transformers.Trainer(model, arguments, train_dataset=[{"x": row} for row in x]).train
"""
ACCELERATE = """
import accelerate
accelerator, model = accelerate.Accelerator(), torch.nn.Linear(2, 1)
parts = model, torch.optim.SGD(model.parameters(), 0.01), torch.utils.data.DataLoader(x, 8)
model, optimizer, loader = accelerator.prepare(*parts)
def train():
    for epoch in range(10):
        for batch in loader:
            dawdle()
            optimizer.zero_grad()
            accelerator.backward(torch.nn.functional.mse_loss(model(batch), batch[:, :1]))
            optimizer.step()
"""
LIGHTNING = """
import lightning
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)
    def training_step(self, batch):
        dawdle()
        return torch.nn.functional.mse_loss(self.layer(batch), batch[:, :1])
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)
model = Model()
trainer = lightning.Trainer(max_epochs=10, logger=False, enable_checkpointing=False)
train = lambda: trainer.fit(model, torch.utils.data.DataLoader(x, 8))
"""
KERAS = """
import keras
keras.utils.set_random_seed(0)
model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
slow = keras.callbacks.LambdaCallback(on_train_batch_begin=lambda batch, logs: dawdle())
train = lambda: model.fit(x, x[:, :1], 8, 10, verbose=0, callbacks=[slow], shuffle=False)
"""


@pytest.mark.parametrize(
    "set_up", [TRAINER, ACCELERATE, LIGHTNING, KERAS], ids=["trainer", "accelerate", "pl", "keras"]
)
def test_only_the_resumed_script_runs_its_ending(desk, monkeypatch, set_up):
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    notes = write_script(desk, monkeypatch, set_up)
    stopped, resumed = stop_and_resume(desk, notes, 2, "SIGINT")
    num_caught = 0 if set_up is LIGHTNING else 2  # Lightning turns the interrupt into an exit.
    assert (stopped, resumed) == ([num_caught, 2, 0], [num_caught, 4, 2])
    shared = torch.load(notes / "weights.pt")
    assert desk.finish(desk.python("small.py")).code == 0
    torch.testing.assert_close(shared, torch.load(notes / "weights.pt"))


def test_the_logged_loss_includes_the_steps_before_a_stop(desk, monkeypatch):
    # With accumulation, each agent knows only a part of each step's loss.
    set_up = TRAINER.replace("use_cpu=True", "use_cpu=True, gradient_accumulation_steps=2")
    set_up += """
fit = train
train = lambda: pathlib.Path(os.environ["NOTES"], "loss").write_text(str(fit().training_loss))
"""
    notes = write_script(desk, monkeypatch, set_up)
    stop_and_resume(desk, notes, 2, "SIGINT")
    shared = float((notes / "loss").read_text())
    assert desk.finish(desk.python("small.py")).code == 0
    assert shared == pytest.approx(float((notes / "loss").read_text()), rel=1e-4)
