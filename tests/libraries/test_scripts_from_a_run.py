"""With --from, a script's set-up sees the parent's weights in every framework, also on a resume."""

from pathlib import Path

import pytest
from safetensors.torch import load_file

from coterie.runs.checkpoints.checkpoint import run_checkpoints
from tests.support.commands import coterie

pytestmark = pytest.mark.slow
# Each step lowers both weights by 0.125. `check` stands for a teacher that the set-up copies.
COMMON = """
import sys, torch
epochs, expected = int(sys.argv[1]), float(sys.argv[2])
rows = torch.ones(16, 2)
loader = torch.utils.data.DataLoader(rows, batch_size=4)

def linear():
    layer = torch.nn.Linear(2, 1, bias=False)
    layer.weight.data = torch.tensor([[0.0, 1.0]])
    return layer

def check(model):
    assert next(model.parameters()).min().item() == expected
"""
LOOP = """
model = linear()
optimizer = torch.optim.SGD(model.parameters(), 0.125)
model, optimizer, loader = me.prepare(model, optimizer, loader)
check(model)
for epoch in range(epochs):
    for inputs in loader:
        optimizer.zero_grad()
        backward(model(inputs).mean())
        optimizer.step()
"""
SCRIPTS = {
    "loop": f"import coterie\nme, backward = coterie.join(), lambda loss: loss.backward(){LOOP}",
    "accelerate": f"import accelerate\nme = accelerate.Accelerator()\nbackward = me.backward{LOOP}",
    "trainer": """
import transformers

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = linear()

    def forward(self, x):
        return {"loss": self.layer(x).mean()}

settings = transformers.TrainingArguments(
    "out", num_train_epochs=epochs, per_device_train_batch_size=4, learning_rate=0.125, optim="sgd",
    lr_scheduler_type="constant", max_grad_norm=0, save_strategy="no", report_to=[],
)
trainer = transformers.Trainer(Net(), settings, train_dataset=[{"x": row} for row in rows])
check(trainer.model)
trainer.train()
""",
    "lightning": """
import lightning

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = linear()

    def on_fit_start(self):
        check(self)

    def training_step(self, inputs):
        return self.layer(inputs).mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.125)

lightning.Trainer(max_epochs=epochs, logger=False, enable_checkpointing=False).fit(Net(), loader)
""",
    "keras": """
import keras
first = keras.initializers.Constant([[0.0], [1.0]])
model = keras.Sequential([keras.layers.Dense(1, use_bias=False, kernel_initializer=first)])
model.compile(keras.optimizers.SGD(0.125), lambda _, outputs: outputs)
hook = keras.callbacks.LambdaCallback(on_train_begin=lambda logs: check(model))
model.fit(rows.numpy(), rows[:, :1].numpy(), 4, epochs, callbacks=[hook])
""",
}


def weight(run):
    (values,) = load_file(run_checkpoints(Path(run))[0] / "model.safetensors").values()
    return values.min().item()


@pytest.mark.parametrize("kind", SCRIPTS)
def test_a_script_starts_from_another_run(tmp_path, monkeypatch, kind):
    monkeypatch.chdir(tmp_path)
    Path("script.py").write_text(COMMON + SCRIPTS[kind])
    coterie("run --agents 1 script.py 1 0")
    coterie("run --from script --name one --agents 1 script.py 1 -0.5")
    coterie("run --from script --name two --agents 2 --exact script.py 1 -0.5")
    assert (weight("runs/one"), weight("runs/two")) == (-1, -1)
    Path("runs/script").rename("elsewhere")
    coterie("run --resume --name two --agents 2 --exact script.py 2 -0.5")
    assert weight("runs/two") == -1.5
