"""An unchanged Keras script gives the result that it has without Coterie."""

import functools
import importlib.util
import multiprocessing
import os
import sys
import types

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from coterie.cluster.transport.control.messages import CodeRaised, RunFailed
from coterie.launch.start.choose_trainer import script_job
from coterie.rounds.agents.runtime.raised_error import AgentFailed
from coterie.runs.load_code import weights_summary
from coterie.runs.log.event_log import read
from coterie.scripts.adapters.keras import imports, loading
from coterie.scripts.adapters.keras.cuts import Cut, find_obstacle
from coterie.scripts.adapters.keras.state import KerasState
from coterie.scripts.adapters.shared_steps import SharedSteps
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.output.script_output import ENDED_LINE
from coterie.tasks.keras import KerasNet
from tests.support import ordered_scripts
from tests.support.ordered_scripts import MEMBERSHIP, STOP, Orders, block, offer_epoch, run
from tests.support.refusals import refusal
from tests.support.unchanged_runs import UnchangedRuns

os.environ["KERAS_BACKEND"] = "torch"  # before keras is imported
keras = pytest.importorskip("keras", reason="nox -s libraries installs it")
layers = keras.layers
processes = pytest.mark.processes


def plain_run(folder, **options):
    runs = UnchangedRuns(folder, "with_keras.py", **options)
    runs.run_plain()
    return runs


def assert_same_results(runs):
    runs.assert_equal("weights", "optimizer", "best", "history", "predictions")
    tables = (each / "log.csv" for each in (runs.plain, runs.shared))
    np.testing.assert_allclose(*(np.genfromtxt(each, delimiter=",") for each in tables), 1e-4)


def has_divided_batches(runs):
    (log,) = runs.shared.rglob("events.jsonl")
    blocks = (event for event in read(log) if event["kind"] == "block")
    return any(sum(map(bool, event["shares"].values())) > 1 for event in blocks)


@pytest.mark.slow
@processes
def test_two_fits_give_the_plain_results_although_agents_die_and_return(tmp_path):
    adam = {"global_clipnorm": 0.1, "use_ema": True, "gradient_accumulation_steps": 2}
    runs = plain_run(tmp_path, num_fits=2, adam=adam, kills=["28", "37"], returns=True)
    runs.run_shared("--exact", num_agents=2, num_restarts=1)
    assert runs.num_kills == 2
    assert has_divided_batches(runs)
    assert_same_results(runs)


@pytest.mark.slow
@processes
@pytest.mark.parametrize(
    "options",
    [
        {"model": "norm", "workers": 2, "kills": ["7"]},
        {"model": "custom", "kills": ["7"]},
        {"model": "float16", "stop_at": 12},
    ],
    ids=lambda options: options["model"],
)
def test_variants_give_the_plain_results(tmp_path, options):
    runs = plain_run(tmp_path, **options)
    screen = runs.run_shared("--set", "agents.use_all=true", num_agents=2)
    assert ("One agent computes each gradient" in screen) == (options["model"] != "float16")
    assert_same_results(runs)


@pytest.mark.slow
@processes
def test_a_run_resumes_in_its_second_fit(tmp_path):
    runs = plain_run(tmp_path, num_fits=2, workers=1, stop_at=8)
    runs.run_shared("--exact", "--set", "until.steps=20", num_agents=2)
    runs.run_shared("--exact", "--resume", "--set", "until.steps=999", num_agents=2)
    assert_same_results(runs)


# -- cutting batches ------------------------------------------------------------------------------


def sequential(*body):
    return keras.Sequential([keras.Input((3, 2)), *body, layers.Dense(2)])


def test_the_parts_of_a_batch_give_the_masked_loss_and_the_gradient_of_the_whole():
    model = sequential(
        layers.Masking(), layers.Dense(4, kernel_regularizer="l2"), layers.Dropout(0.5)
    )
    model.compile(loss="mse")
    x = torch.randn(5, 3, 2) * (torch.rand(5, 3, 1) > 0.4)
    weights = torch.rand(5, 3)

    def gradient(cut, fraction, add_up):
        torch.manual_seed(0)
        with cut.applied(model, lambda outputs: cut.gather(outputs, fraction, add_up)):
            loss = model.compute_loss(x, x, model(x, training=True), weights.clone())
        return fraction * torch.autograd.grad(loss, model.weights[0].value)[0]

    parts = [(Cut(slice(0, 0), 5), 0.1), (Cut(slice(0, 1), 5), 0.3), (Cut(slice(1, 5), 5), 0.6)]
    sent = []
    for part in parts:
        gradient(*part, lambda own: sent.append(own) or own)
    found = sum(gradient(*part, lambda own: sum(sent)) for part in parts)
    torch.manual_seed(0)
    loss = model.compute_loss(x, x, model(x, training=True), weights.clone())
    torch.testing.assert_close(found, torch.autograd.grad(loss, model.weights[0].value)[0])


@pytest.mark.parametrize(
    ("build", "obstacle"),
    [
        (lambda: layers.Dropout(0.5, seed=1), ""),
        (lambda: layers.BatchNormalization(), "other predictions"),
        (lambda: layers.Lambda(lambda x: x - keras.ops.mean(x, 0)), "other predictions"),
        (lambda: layers.LSTM(2, dropout=0.5), "other predictions"),
        (lambda: layers.Dense(2, activity_regularizer="l1"), "add_loss"),
    ],
    ids=["dropout", "norm", "centering", "recurrent-dropout", "activity"],
)
def test_a_model_that_relates_its_samples_keeps_whole_batches(build, obstacle):
    model = sequential(build())
    state = KerasState(KerasNet(model))
    before = state.read()
    x = torch.arange(36.0).view(6, 3, 2).sin()
    found = find_obstacle(model, x, state.isolate)
    assert obstacle in found if obstacle else not found
    assert all(map(torch.equal, before["tensors"], state.read()["tensors"]))
    assert torch.equal(before["random"]["torch"][0], torch.get_rng_state())


# -- single scripts -------------------------------------------------------------------------------

PLAIN_RUN = "--script-mode real-ranks --ranks 1"
HEAD = """import numpy as np, tensorflow as tf
from tensorflow.keras.layers import Dense
x = np.ones((8, 2), "float32")
def build(*layers, kind=tf.keras.Sequential):
    model = kind([tf.keras.Input((2,), dtype=tf.float32), Dense(2), *layers])
    model.compile("sgd", "mse", steps_per_execution=1)
    return model
def fit(model, **options): return model.fit(x, x, 4, verbose=0, **options)
"""


@pytest.fixture
def run_script(tmp_path, monkeypatch):
    """Return a function that runs a script for two steps, and returns all that it has reported."""
    if importlib.util.find_spec("tensorflow"):
        pytest.skip("TensorFlow is installed")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KERAS_BACKEND", "torch")
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)

    def start(text, head=HEAD, **keys):
        orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
        return f"{run(tmp_path, head + text, orders, **keys)} {orders.sent}"

    return start


def test_a_script_for_tensorflow_trains_without_it(run_script, monkeypatch):
    monkeypatch.setenv("KERAS_BACKEND", "tensorflow")
    text = """with tf.distribute.MirroredStrategy().scope(): model = build()
fit(model, callbacks=tf.keras.callbacks.BackupAndRestore("backup"))
assert model.optimizer.iterations == 2
model.save("model.keras")"""
    report = run_script(text)
    assert report.startswith(ENDED_LINE)
    assert "`BackupAndRestore` is ignored" in report
    assert sorted(os.listdir()) == ["model.keras", "train.py"]
    assert "tensorflow" not in sys.modules


def test_saving_creates_the_folders_that_keras_creates(run_script):
    assert run_script("fit(model := build()); model.save('a/b/m.h5')").startswith(ENDED_LINE)
    assert keras.models.load_model("a/b/m.h5", compile=False).count_params() == 6


def test_the_printed_lines_load_the_weights_into_a_keras_model(tmp_path):
    trained = sequential()
    save_file(KerasNet(trained).state_dict(), tmp_path / "model.safetensors")
    (script := tmp_path / "train.py").touch()
    first, _, load = weights_summary(script_job(script, [], {}), tmp_path, tmp_path)["load_code"]
    exec(f"{first}\n{load}", {"model": (model := sequential())})
    np.testing.assert_equal(model.get_weights(), trained.get_weights())


SPARE = """class Net(tf.keras.Model):
    def __init__(self):
        super().__init__()
        self.used, self.spare = Dense(2), {layer}
    def call(self, x, training=False): return self.used(self.spare(x) if {condition} else x)
(model := Net()).compile("sgd", "mse")
fit(model)
assert model.optimizer.iterations == 2"""


@pytest.mark.parametrize(
    ("layer", "condition", "expected"),
    [
        ("Dense(2)", "False", ENDED_LINE),
        ("tf.keras.layers.Lambda(lambda x: x + 1)", "training", ENDED_LINE),
        ("Dense(2, trainable=False)", "training", "created weights during training"),
    ],
    ids=["unused", "training-only", "late-weights"],
)
def test_a_layer_need_not_be_built_unless_it_creates_weights(
    run_script, layer, condition, expected
):
    assert expected in run_script(SPARE.format(layer=layer, condition=condition))


GAN = """class Gan(tf.keras.Sequential):
    def train_step(self, data): tf.keras.optimizers.SGD().apply(self.weights, self.weights)
fit(build(kind=Gan))"""


@pytest.mark.parametrize(
    ("text", "message", "detail"),
    [
        (
            "build(Dense(2, tf.nn.relu))",
            refusal("keras/tensorflow"),
            "`tensorflow.nn` at train.py:9",
        ),
        (
            "tf.distribute.MirroredStrategy().run(print)",
            refusal("keras/tensorflow"),
            "`strategy.run`",
        ),
        (
            "import os; os.environ['KERAS_BACKEND'] = 'jax'; import keras",
            refusal("keras/backend"),
            "found jax",
        ),
        ("build().train_on_batch(x, x)", refusal("keras/loop"), "train.py:9"),
        (GAN, refusal("keras/optimizers"), "train.py:10"),
    ],
    ids=["operation", "strategy", "backend", "loop", "optimizers"],
)
def test_what_cannot_be_shared_is_refused(run_script, text, message, detail):
    report = run_script(text)
    assert message in report
    assert detail in report
    assert PLAIN_RUN in report


@pytest.mark.parametrize("line", ["model(x).numpy()", "tf.saved_model.save(model, 'saved')"])
def test_a_failure_after_fit_lets_the_run_save_and_names_the_options(run_script, tmp_path, line):
    stop = STOP.model_copy(update={"at_once": True})
    orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), offer_epoch(1), stop)
    with pytest.raises(AgentFailed):
        run(tmp_path, f"{HEAD}fit(model := build()); {line}", orders)
    (raised,) = (each for each in orders.sent if isinstance(each, CodeRaised | RunFailed))
    assert isinstance(raised, CodeRaised)  # After RunFailed, the coordinator saves nothing.
    assert PLAIN_RUN in raised.remedy


def test_an_exception_before_fit_names_the_options(run_script):
    assert PLAIN_RUN in run_script("build()(x).numpy()")


def test_a_failure_keeps_the_model_that_the_checkpoints_lack(run_script, tmp_path):
    report = run_script("fit(build()); fit(m := build()); m.save('m.keras'); import keras; 1 / 0")
    (path,) = tmp_path.glob("*.weights.h5")
    assert path.name in report
    assert "hold only the first model" in report
    expected = keras.models.load_model("m.keras")
    (found := keras.models.clone_model(expected)).load_weights(path)
    np.testing.assert_equal(found.get_weights(), expected.get_weights())


LOADER = """import random, threading
own, threads = np.random.default_rng(0), set()
class Batches(tf.keras.utils.PyDataset):
    num_batches = 2
    def __getitem__(self, index):
        threads.add(threading.get_ident())
        return x[:4], x[:4] + {noise}
    def {hook}(self): pass
data, validation = Batches({options}), Batches({options})
build().fit(data, validation_data=validation, verbose=0)
assert data.workers == 2
assert (threads == {{threading.get_ident()}}) == {is_serial}"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("noise", "hook", "options", "is_serial"),
    [
        ("(np.random.rand() > 1)", "on_epoch_end", "2", True),
        ("np.random.default_rng(index).random()", "on_epoch_end", "2", False),
        ("(random.random() > 1)", "on_epoch_end", "2", True),
        ("own.random()", "on_epoch_end", "2", True),
        ("0", "on_epoch_begin", "2", True),
        ("np.random.rand()", "on_epoch_end", "2, True", True),
        ("0", "on_epoch_end", "2, True", False),
    ],
    ids=["numpy", "by-index", "random", "own", "hook", "processes", "repeatable-processes"],
)
def test_a_dataset_keeps_its_workers_unless_their_timing_matters(
    run_script, noise, hook, options, is_serial
):
    if "True" in options and multiprocessing.get_all_start_methods()[0] != "fork":
        pytest.skip("The script has no guard for `__main__`.")
    text = LOADER.format(noise=noise, hook=hook, options=options, is_serial=is_serial)
    report = run_script(text, num_agents=2)
    assert report.startswith(ENDED_LINE)
    assert ("without `workers`" in report) == is_serial


def test_fit_never_rewinds_the_generators_that_tf_data_draws_from(run_script, monkeypatch):
    stand_in = types.SimpleNamespace(data=types.SimpleNamespace(Dataset=np.ndarray))
    modules = {"keras": keras, "tensorflow": stand_in}
    monkeypatch.setattr(loading, "sys", types.SimpleNamespace(modules=modules))
    text = """from unittest.mock import patch
model = build()
with patch.multiple(np.random, seed=None, set_state=None):
    fit(model)"""
    assert run_script(text).startswith(ENDED_LINE)


@pytest.mark.parametrize("draws", [False, True])
def test_a_draw_of_tf_data_that_a_step_undoes_is_refused(run_script, monkeypatch, draws):
    monkeypatch.setattr(GroupAgent, "end_by", lambda *_: False)
    end_step = SharedSteps.end_step

    def prefetch_and_end_step(self):
        torch.rand(int(draws))
        return end_step(self)

    monkeypatch.setattr(SharedSteps, "end_step", prefetch_and_end_step)
    monkeypatch.setattr("coterie.scripts.adapters.keras.patches.is_tf_data", lambda data: True)
    report = run_script("fit(build(tf.keras.layers.Dropout(0.5)))")
    assert report.startswith(ENDED_LINE) != draws
    assert ("while it prefetches" in report) == draws


def test_an_installed_tensorflow_gets_data_but_no_values_of_the_model(run_script, monkeypatch):
    module = types.ModuleType("tensorflow")
    module.square = lambda values: values**2
    module.float32 = "float32"
    monkeypatch.setattr(
        imports, "_load_tensorflow", lambda _: imports.TensorFlow("tensorflow", module)
    )
    report = run_script("x = tf.square(x)\nfit(build(Dense(2, tf.square)))")
    assert "`tensorflow.square` at train.py:8" in report


@pytest.mark.parametrize(
    "change", ["model = build()", "model.add(Dense(2)); model.compile(loss='mse')"]
)
def test_another_model_trains_alone(run_script, change):
    text = f"fit(model := build()); {change}; fit(model); assert model.optimizer.iterations > 0"
    report = run_script(text, num_agents=2)
    assert report.startswith(ENDED_LINE)
    assert "From train.py:8 on, each agent trains alone" in report
    assert "DataWarning" not in report


def test_a_script_that_imports_torch_keeps_its_own_imports(run_script):
    assert "No module named 'tensorflow'" in run_script("import torch, tensorflow", head="")


def test_a_pool_still_runs_a_loop_that_cannot_be_shared(run_script, monkeypatch):
    in_pool = functools.partial(script_job, overrides=["agents.in_pool=true"])
    monkeypatch.setattr(ordered_scripts, "script_job", in_pool)
    text = """import keras
model = keras.Sequential([keras.layers.Dense(1)])
model.compile("sgd", "mse")
model.train_on_batch(keras.ops.ones((2, 1)), keras.ops.ones((2, 1)))"""
    assert run_script(text, head="").startswith(ENDED_LINE)
