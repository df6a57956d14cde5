"""An unchanged Lightning script gives the result that it has without Coterie."""

import csv

import pytest
import torch

from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.output.script_output import ENDED_LINE
from tests.support.ordered_scripts import (
    MEMBERSHIP,
    SAVE,
    STOP,
    Orders,
    Relaunched,
    block,
    offer_epoch,
    run,
)
from tests.support.refusals import refusal
from tests.support.unchanged_runs import UnchangedRuns

lightning = pytest.importorskip("lightning", reason="nox -s libraries installs it")
pytestmark = pytest.mark.processes


def plain_run(folder, **options):
    runs = UnchangedRuns(folder, "with_lightning.py", **options)
    runs.run_plain()
    return runs


def logged(folder, names):
    (file,) = folder.glob("lightning_logs/*/metrics.csv")
    rows = csv.DictReader(file.read_text().splitlines())
    return [float(row[name]) for row in rows for name in names if row[name]]


def assert_same_results(runs, *names):
    runs.assert_equal("weights", "best", "epoch")
    plain, shared = (
        {p.relative_to(f) for p in f.rglob("*.ckpt")} for f in (runs.plain, runs.shared)
    )
    assert shared == plain
    assert logged(runs.shared, names) == pytest.approx(logged(runs.plain, names), rel=1e-4)


@pytest.mark.slow
def test_fit_stops_early_with_the_plain_weights_although_the_saving_agent_dies(tmp_path):
    runs = plain_run(tmp_path, patience=3, kills=["1.3"])
    assert "global batch size of 26" in runs.run_shared("--exact")
    assert runs.num_kills == 1
    assert_same_results(runs, "val_loss")
    assert torch.load(runs.shared / "result.pt")["epoch"] < 8


@pytest.mark.slow
def test_no_stale_checkpoint_stays_if_the_saving_agent_dies_before_it_removes_one(tmp_path):
    runs = plain_run(tmp_path, kills=["removal"], trainer={"max_epochs": 4})
    runs.run_shared("--exact")
    assert runs.num_kills == 1
    assert_same_results(runs)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"package": "pytorch_lightning"},
        {"trainer": {"limit_train_batches": 3, "val_check_interval": 2, "max_steps": 9}},
        {"trainer": {"accumulate_grad_batches": 1}, "stop_at": 12},
    ],
    ids=["old-name", "limits", "stopped"],
)
def test_variants_log_the_plain_metrics(tmp_path, options):
    runs = plain_run(tmp_path, **options)
    runs.run_shared("--exact")
    assert_same_results(runs, "val_loss", "loss_step", "loss_epoch", "accuracy")


@pytest.mark.slow
def test_an_agent_that_has_returned_saves_the_plain_average(tmp_path):
    runs = plain_run(tmp_path, kills=["1.evaluation", "7.1"], returns=True, averages=True)
    runs.run_shared("--exact", num_agents=2, num_restarts=1)
    assert runs.num_kills == 2
    assert_same_results(runs, "val_loss")


@pytest.mark.slow
def test_an_agent_returns_during_an_accumulated_step(tmp_path):
    trainer = {"limit_train_batches": 4, "max_epochs": 4}
    runs = plain_run(tmp_path, kills=["1.1"], returns=True, return_after_s=3, trainer=trainer)
    assert "no progress" not in runs.run_shared("--exact", num_agents=2, num_restarts=1)
    assert_same_results(runs, "val_loss")


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [6, 7])
def test_a_run_resumes(tmp_path, num_steps):
    runs = plain_run(tmp_path)
    runs.run_shared("--exact", "--set", f"until.steps={num_steps}")
    runs.run_shared("--exact", "--resume", "--set", "until.steps=99")
    runs.assert_equal("weights", "epoch", "best")


@pytest.mark.slow
def test_fit_resumes_from_a_checkpoint_that_agents_wrote(tmp_path):
    # The checkpoint names the best one so far, which later runs must find from other folders.
    options = {"trainer": {"max_epochs": 2}, "logs": str(tmp_path / "first" / "shared")}
    first = UnchangedRuns(tmp_path / "first", "with_lightning.py", **options)
    first.run_shared("--strategy", "diloco(2)")
    runs = plain_run(tmp_path, checkpoint=str(next(first.shared.rglob("last.ckpt"))))
    runs.run_shared("--exact")
    assert_same_results(runs, "val_loss")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("L.Fabric()", refusal("shared/fabric")),
        ("fit(strategy='fsdp')", "`Trainer(strategy=fsdp)`"),
        ("fit(strategy='deepspeed_stage_2')", refusal("shared/sharding")),
        ("model.automatic_optimization = False; fit()", refusal("shared/manual")),
        (
            "fit(callbacks=L.pytorch.callbacks.BatchSizeFinder())",
            refusal("shared/callback"),
        ),
        ("data = [data, data]; fit(strategy='ddp', devices=-1)", refusal("shared/loader")),
        ("fit(val_check_interval={'minutes': 1})", refusal("shared/timed-validation")),
        ("model.on_train_epoch_end = lambda: model.all_gather(1); fit()", refusal("shared/gather")),
    ],
)
def test_unsupported_features_ask_for_real_ranks(tmp_path, monkeypatch, text, message):
    with pytest.raises(Relaunched) as caught:
        run_fit(tmp_path, monkeypatch, text, Orders())
    assert message in caught.value.args[0].reason


@pytest.mark.parametrize("option", ["devices=2", "devices=[0, 1]", "num_nodes=2"])
def test_several_devices_do_not_become_a_smaller_batch(tmp_path, monkeypatch, option):
    assert "Multiply it by 2" in run_fit(tmp_path, monkeypatch, f"fit({option})", Orders())
    with pytest.raises(Relaunched, match="requests 2 devices"):
        run_fit(tmp_path, monkeypatch, f"fit({option})", Orders(), num_agents=2)


def test_all_gather_in_a_function_of_any_name_is_refused(tmp_path, monkeypatch):
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)
    text = """gather = model.all_gather
model.on_train_epoch_end = lambda: gather(1)
fit(max_steps=1, enable_checkpointing=False)"""
    reason = run_fit(tmp_path, monkeypatch, text, orders)
    assert refusal("shared/gather") in f"{reason} {orders.sent}"


STOPPING = """def stop(trainer): trainer.should_stop = True
class Stop(L.Callback):
    def on_train_batch_end(self, trainer, *_):
        self.{flag} = True
        {statement}
fit(max_steps=2, enable_checkpointing=False, callbacks=[Stop()])"""


@pytest.mark.parametrize(
    ("flag", "statement", "is_agreed"),
    [
        ("is_done", "trainer.should_stop = self.is_done", True),
        ("should_stop", "stop(trainer)", True),
        ("is_done", "stop(trainer)", False),
    ],
)
def test_a_stop_is_agreed_on_or_refused(tmp_path, monkeypatch, flag, statement, is_agreed):
    orders, keys = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP), []
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)
    monkeypatch.setattr(GroupAgent, "collect", lambda self, key, value: keys.append(key) or [value])
    run_fit(
        tmp_path, monkeypatch, STOPPING.format(flag=flag, statement=statement), orders, num_agents=2
    )
    assert any(" stop " in key for key in keys) == is_agreed
    assert (
        "sets `trainer.should_stop` within an epoch at train.py:5" in str(orders.sent)
    ) != is_agreed


def test_a_stop_by_lightning_itself_causes_no_warning(tmp_path, monkeypatch):
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)
    text = """model.training_step = lambda *_: model.log("loss", 1.0) or model(torch.ones(32)).sum()
stopping = L.pytorch.callbacks.EarlyStopping("loss", stopping_threshold=2.0)
fit(limit_train_batches=2, max_epochs=2, enable_checkpointing=False, callbacks=[stopping])
assert stopping.stopping_reason_message"""
    assert run_fit(tmp_path, monkeypatch, f"import torch\n{text}", orders) == ENDED_LINE
    assert "should_stop" not in str(orders.sent)


def test_an_unsupported_version_is_refused(tmp_path, monkeypatch):
    orders, text = Orders(), "L.__version__ = '3.0.0'; fit()"
    assert "trains with lightning 3.0.0" in run_fit(tmp_path, monkeypatch, text, orders)
    assert type(orders.sent[-1]).__name__ == "JobRefused"


def test_a_second_fit_is_refused(tmp_path, monkeypatch):
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)
    text = "for _ in range(2): fit(max_steps=1, enable_checkpointing=False)"
    reason = run_fit(tmp_path, monkeypatch, text, orders)
    assert refusal("shared/second-training") in f"{reason} {orders.sent}"


WITH_ATTRIBUTES = """import pathlib, torch, torchmetrics
class Net(BoringModel):
    def __init__(self):
        super().__init__()
        self.phase, self.sizes, self.center = "warm-up", [], torch.zeros(())
        self.mean = torchmetrics.MeanMetric()
    def training_step(self, batch, index):
        self.sizes.append(self.layer.bias.sum().item())
        self.center += self.sizes[-1]
        self.phase = "main"
        self.mean(self.center)
        self.log("all", self.mean)
        return self.layer(batch).sum()
torch.manual_seed(0)
model, data = Net(), torch.utils.data.DataLoader(torch.ones(8, 32), 4)
fit(max_epochs=2, enable_checkpointing=False, limit_val_batches=0, enable_progress_bar=False)
pathlib.Path("result").write_text(repr((model.phase, model.sizes, model.center)))
"""


def test_a_resumed_module_has_its_attributes(tmp_path, monkeypatch):
    def result(*orders, files=None):
        orders = Orders(MEMBERSHIP, *orders, STOP)
        run_fit(tmp_path, monkeypatch, WITH_ATTRIBUTES, orders, files=files or {})
        assert "warning" not in str(orders.kinds())
        return (tmp_path / "result").read_text(), orders.checkpoint

    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)
    rest = offer_epoch(1), block(3, 1), offer_epoch(2)
    whole, files = result(offer_epoch(0), block(1), SAVE, *rest)
    assert result(*rest, files=files)[0] == whole


def run_fit(tmp_path, monkeypatch, text, orders, **options):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(lightning, "__version__", lightning.__version__)
    monkeypatch.setattr(lightning.pytorch.utilities.rank_zero_only, "rank", 0)
    head = """import lightning as L, warnings; warnings.simplefilter("ignore")
from lightning.pytorch.demos.boring_classes import BoringModel
model = BoringModel(); data = model.train_dataloader()
def fit(**options): L.Trainer(logger=False, **options).fit(model, data)
"""
    return run(tmp_path, head + text, orders, **options)
