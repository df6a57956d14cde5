"""The evaluations of unchanged scripts reach the run, so that a sweep can rank them."""

import json
import os

import pytest

from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.output.script_output import ENDED_LINE
from tests.libraries.forked_runs import Runs, logged
from tests.support.ordered_scripts import MEMBERSHIP, STOP, Orders, block, offer_epoch, run

os.environ["KERAS_BACKEND"] = "torch"  # before keras is imported

TRAINER = """from transformers import Trainer, TrainingArguments
class Net(torch.nn.Linear):
    def forward(self, x, labels): return {"loss": (super().forward(x) - labels).square().mean()}
rows = [{"x": torch.ones(1), "labels": 5.0}] * 8
arguments = TrainingArguments(
    "out", per_device_train_batch_size=4, max_steps=2, learning_rate=0.1, use_cpu=True,
    eval_strategy="steps", eval_steps=1, save_steps=1,
    load_best_model_at_end=True, greater_is_better=True)
trainer = Trainer(Net(1, 1), arguments, train_dataset=rows, eval_dataset=rows)
trainer.train()
first, second = (row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row)
last = trainer.evaluate([rows[0] | {"labels": 9.0}])["eval_loss"]
test_loss = trainer.predict(rows).metrics["test_loss"]
expected = {"eval_loss": [first, second, first, last], "test_loss": [test_loss]}"""
LIGHTNING = """import lightning
from lightning.pytorch.demos.boring_classes import BoringModel
class Net(BoringModel):
    def validation_step(self, *_): self.log("val", float(self.global_step))
    def test_step(self, *_): self.log("test", 7.0)
trainer = lightning.Trainer(
    logger=False, enable_checkpointing=False, max_steps=2, val_check_interval=1,
    limit_val_batches=1, limit_test_batches=1)
trainer.fit(model := Net())
trainer.test(model)
expected = {"val": [1, 2, 2], "test": [7]}"""
KERAS = """import keras
x = torch.ones(4, 1).numpy()
(model := keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])).compile("sgd", "mse")
stop = keras.callbacks.EarlyStopping(mode="max", restore_best_weights=True)
fit = model.fit(x, x, 4, 2, verbose=0, validation_data=(x, x), callbacks=[stop])
first, second = fit.history["val_loss"]
expected = {"val_loss": [first, second, first], "test_loss": [model.evaluate(x, -x)]}"""


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("library", ["transformers", "lightning", "keras"])
def test_evaluations_during_and_after_training_are_reported(library, tmp_path, monkeypatch):
    pytest.importorskip(library, reason="nox -s libraries installs it")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)
    body = {"transformers": TRAINER, "lightning": LIGHTNING, "keras": KERAS}[library]
    text = f"import json, torch\n{body}\nwith open('m', 'w') as f: json.dump(expected, f)"
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    assert run(tmp_path, text, orders, best="any") == ENDED_LINE
    reports = [each.metrics for each in orders.sent if each.kind == "scores"]
    for name, values in json.loads((tmp_path / "m").read_text()).items():
        assert [each[name] for each in reports if name in each] == values


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("flag", ["--script-mode=real-ranks", "--exact"])
def test_two_agents_log_each_evaluation_once(desk, flag):
    pytest.importorskip("accelerate", reason="nox -s libraries installs it")
    runs = Runs(desk)
    options = {"eval_strategy": "epoch"}
    finished = runs.together("with_trainer.py", options, flag, "--set=best=eval_loss", num_agents=2)
    assert finished.code == 0, finished.err
    losses = [each["metrics"]["eval_loss"] for each in runs.events() if each["kind"] == "scores"]
    assert losses == logged(runs.shared, ("eval_loss",)) != []
