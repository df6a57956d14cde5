"""Without a private name of an optional library, the result is right or an error."""

import functools
import inspect
import os
from types import SimpleNamespace

import pytest
import torch

from coterie.llm.generation.whole_model import WholeModel
from coterie.scripts.adapters import accelerate as accelerate_adapter
from coterie.scripts.adapters import install, patching
from coterie.scripts.user_loop.group_agent import GroupAgent
from tests.support.ordered_scripts import MEMBERSHIP, STOP, Orders, block, offer_epoch, run
from tests.support.private_names import LIBRARIES, cases, check_hidden, without

os.environ["KERAS_BACKEND"] = "torch"  # before keras is imported


def library(name):
    return pytest.importorskip(name, reason="nox -s libraries installs it")


@pytest.mark.slow
@pytest.mark.parametrize(("uses", "name"), cases(LIBRARIES))
def test_a_hidden_name_gives_the_right_result_or_an_error(uses, name, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    check_hidden(uses, name, lambda module: globals()[uses.check](module, monkeypatch))


# -- Lightning and torchmetrics -------------------------------------------------------------------


def log_version(module, _):
    package = library("lightning.pytorch")
    module.share_log_version(package, logger := package.loggers.CSVLogger("."), lambda own: own + 7)
    assert logger.log_dir.endswith("version_7")


def csv_rows(module, _):
    writer = library("lightning.pytorch.loggers.csv_logs").ExperimentWriter(".")
    with open(writer.metrics_file_path, "w") as file:
        file.write("loss,step\n")
    module.keep_csv_rows(writer)
    assert writer.metrics_keys == ["loss", "step"]


@functools.cache
def new_trainer():
    return library("lightning").Trainer(logger=False, accelerator="cpu")


def metrics(module, _):
    results = new_trainer().fit_loop.epoch_loop._results
    results.clear()
    log = functools.partial(results.log, "training_step", on_epoch=True, batch_size=1)
    with module.keeping_total(new_trainer(), "loss"):
        log("loss", torch.tensor(torch.nan), on_step=True, batch_size=0)
    log("loss", torch.tensor(1.0), on_step=True)
    (total := library("torchmetrics").SumMetric())(2.0)
    log("total", total)
    assert results.metrics(on_step=False)["log"] == {"loss_epoch": 1, "total": 2}

    def with_triple(own):
        return [own, {key: 3 * value for key, value in own.items()}]

    module.combine_step_metrics(new_trainer(), 1, lambda own: [(1, v) for v in with_triple(own[1])])
    assert results.metrics(on_step=True)["log"] == {"loss_step": 2}
    assert module.combine_epoch_metrics(new_trainer(), with_triple)
    assert results.metrics(on_step=False)["log"] == {"loss_epoch": 1, "total": 8}


def step_metric(module, _):
    (total := library("torchmetrics").SumMetric())(2.0)
    assert module._Entry.of_batch(SimpleNamespace(last=total)) == 2


def check_patches(patch, module, monkeypatch):
    """Run a `patch` function without changing the library, and report what it has missed."""
    found = []
    monkeypatch.setattr(patching, "setattr", lambda *_: None, raising=False)
    original = patching.Library.patch
    monkeypatch.setattr(patching.Library, "patch", lambda *a: found.append(a[0]) or original(*a))
    patch(module)
    found[0].require_supported()


def lightning_patches(module, monkeypatch):
    check_patches(module.patch, library("lightning.pytorch"), monkeypatch)


# -- transformers and Accelerate ------------------------------------------------------------------


def trainer_patches(module, monkeypatch):
    check_patches(module.patch, library("transformers.trainer"), monkeypatch)


def trainer_methods(module, monkeypatch):
    adapter = without("scripts.adapters.trainer", "")
    adapter.REPLACED = module.REPLACED
    trainer_patches(adapter, monkeypatch)


def saved_state(module, _):
    trainer = library("transformers.trainer").Trainer
    plain = trainer.save_model
    with module.mark_saved_state(None):
        assert trainer.save_model is not plain
    assert trainer.save_model is plain


def trainer_figures(module, _):
    trainer = SimpleNamespace(current_flos=0, state=SimpleNamespace(), floating_point_ops=len)
    trainer._total_train_tokens, trainer._metrics = 0, {"train": {}}
    figures = module.TrainerFigures(trainer)
    figures.count("abc")
    assert figures.take() == ({}, {"current_flos": 3})


def llama():
    transformers = library("transformers")
    sizes = dict.fromkeys(("vocab_size", "hidden_size", "intermediate_size"), 16)
    config = transformers.LlamaConfig(**sizes, num_hidden_layers=1, num_attention_heads=2)
    return transformers.LlamaForCausalLM(config).eval()


def packing(module, _):
    module.enable_packing(model := llama())
    assert module.is_packed(model) != module.has_eager_attention(model)
    assert module.is_packed(model) == (model.config._attn_implementation == module.PACKED)


def attention(module, _):
    part = WholeModel(model := llama(), 64)
    with torch.no_grad():
        assert module.standard_attention(part) in (None, {0: (2, 8, None)})  # None is not packed.
        assert model.config._attn_implementation == "sdpa"
        assert not module.sees_beyond_its_cache(part)
        model.config.sliding_window = 4  # Llama's cache observes it, but its mask does not.
        assert module.sees_beyond_its_cache(part)


ACCELERATE_SCRIPT = """import torch, accelerate
accelerator, model = accelerate.Accelerator(cpu=True), torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(torch.ones(8, 1), 4)
model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
for x in loader:
    accelerator.backward(model(x).mean())
    optimizer.step()
"""


def test_a_script_is_refused_without_any_one_patch_of_accelerate(tmp_path, monkeypatch):
    accelerate, adapter, patches = library("accelerate"), accelerate_adapter.ACCELERATE, []
    install.watch_imports()
    monkeypatch.setattr(GroupAgent, "agree_on", lambda self, key, value: value)
    with monkeypatch.context() as patch:
        patch.setattr(patching.Library, "patch", lambda _, *args: patches.append(args))
        accelerate_adapter.patch(accelerate)
    assert patches
    for root, path, replacement in patches:
        *parents, name = path.split(".")
        owner = functools.reduce(getattr, parents, root)
        patched = inspect.getattr_static(owner, name)
        is_property = isinstance(patched, property)
        plain = inspect.unwrap(patched.fget if is_property else patched)
        with monkeypatch.context() as patch:
            patch.setattr(owner, name, property(plain) if is_property else plain)
            patch.setattr(adapter, "_missing", [])
            adapter.patch(root, f"{path}_gone", replacement)
            orders = Orders(MEMBERSHIP, offer_epoch(0), block(1), STOP)
            reason = run(tmp_path, ACCELERATE_SCRIPT, orders, num_agents=2)
        assert f"{path}_gone`, which accelerate {accelerate.__version__} does not have" in reason


# -- Keras ----------------------------------------------------------------------------------------


def keras_net(module, _):
    keras = library("keras")
    embedding = keras.layers.Embedding(3, 2, mask_zero=True)
    net = module.KerasNet(keras.Sequential([keras.Input((3,)), embedding])).double()
    assert all(weight.value.dtype == torch.double for weight in net.keras.weights)
    outputs = net.float()(torch.tensor([[1, 2, 0]]))
    loss = module.KerasLoss(keras.losses.mean_squared_error)(outputs, torch.zeros(1, 3, 2))
    assert module.mean_weight(loss, None) == 2


def tensorflow_keras(module, _):
    assert library("keras").Model is module.TensorFlow("tensorflow", None).keras.Model


def keras_metrics(module, _):
    metrics = library("keras").metrics
    named = {"error": metrics.MeanAbsoluteError(), "hits": metrics.Accuracy()}
    assert module.find_lower_is_better(named | {"own": metrics.Mean()}) == {"error"}


def test_a_keras_model_without_masks_does_not_need_their_name():
    keras = library("keras")
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2)])
    assert without("tasks.keras", "_keras_mask").KerasNet(model)(torch.ones(1, 3)).shape == (1, 2)
