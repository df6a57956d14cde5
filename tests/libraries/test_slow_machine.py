"""A framework's main process leaves a slow machine, and its files still end up there."""

import csv
import importlib.util
import json

import numpy as np
import pytest
import safetensors.torch
import torch

from tests.support.slow_machine import LEAVES, RETURNS, TRAINER, slowed_run

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LIGHTNING = """
import lightning, torch
from lightning.pytorch import callbacks, loggers

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, inputs):
        pause()
        loss = self.layer(inputs).logsumexp(0).square().sum()
        self.log("loss", loss, on_step=True, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.003)

torch.manual_seed(0)
saver = callbacks.ModelCheckpoint("out", monitor="loss_epoch", save_top_k=2)
trainer = lightning.Trainer(
    max_epochs=28, logger=loggers.CSVLogger("logs"), callbacks=[saver], log_every_n_steps=1,
    enable_progress_bar=False,
)
trainer.fit(Net(), torch.utils.data.DataLoader(torch.randn(80, 4), 8))
if trainer.is_global_zero:
    torch.save(torch.load(saver.best_model_path)["state_dict"], "best.pt")
"""
KERAS = """
os.environ["KERAS_BACKEND"] = "torch"
import keras, numpy as np

class Slow(keras.layers.Layer):
    def call(self, inputs):
        pause()
        return inputs

keras.utils.set_random_seed(0)
model = keras.Sequential([keras.Input((4,)), Slow(), keras.layers.Dense(1)])
model.compile("adam", "mse")
inputs = np.random.rand(400, 4).astype("float32")
saver = keras.callbacks.ModelCheckpoint("last.weights.h5", save_weights_only=True)
callbacks = [keras.callbacks.CSVLogger("log.csv"), saver]
model.fit(inputs, inputs.sum(1), 8, epochs=6, callbacks=callbacks, verbose=0)
model.load_weights("last.weights.h5")
np.save("final.npy", model.get_weights()[0])
"""


def train(tmp_path, script):
    """Return the folders of a run whose main process has moved, and of the plain script."""
    with slowed_run(tmp_path, script) as (run, desk, _):
        assert run.wait() == 0, run.output
    assert LEAVES in run.output
    assert RETURNS in run.output
    return desk.folder, desk.folder.with_name("alone")


def names(folder):
    return sorted(path.relative_to(folder) for path in folder.rglob("*"))


def cells(path):
    rows = csv.DictReader(path.read_text().splitlines())
    texts = {(at, key): row[key] for at, row in enumerate(rows) for key in row}
    return {place: float(text) for place, text in texts.items() if text not in ("", "NA")}


def test_trainer(tmp_path):
    pytest.importorskip("transformers")
    shared, alone = folders = train(tmp_path, TRAINER)
    assert names(shared / "out") == names(alone / "out")
    for name in ("final", "out/checkpoint-280"):
        paths = (each / name / "model.safetensors" for each in folders)
        torch.testing.assert_close(*map(safetensors.torch.load_file, paths))
    paths = (each / "out/checkpoint-300/trainer_state.json" for each in folders)
    logs = (json.loads(path.read_text())["log_history"] for path in paths)
    losses, expected = ([row["loss"] for row in log] for log in logs)
    assert losses == pytest.approx(expected, rel=1e-4)


def test_lightning(tmp_path):
    pytest.importorskip("lightning")
    shared, alone = folders = train(tmp_path, LIGHTNING)
    assert names(shared / "out") == names(alone / "out")
    log = "logs/lightning_logs/version_0/metrics.csv"
    assert cells(shared / log) == pytest.approx(cells(alone / log), rel=1e-4)
    torch.testing.assert_close(*(torch.load(each / "best.pt") for each in folders))


def test_keras(tmp_path):
    if not importlib.util.find_spec("keras"):  # Importing it here would choose a backend.
        pytest.skip("nox -s libraries installs Keras.")
    shared, alone = folders = train(tmp_path, KERAS)
    assert cells(shared / "log.csv") == pytest.approx(cells(alone / "log.csv"), rel=1e-4)
    torch.testing.assert_close(*(np.load(each / "final.npy") for each in folders))
