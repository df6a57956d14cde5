"""The examples with models of other libraries run, most of them on two agents."""

from __future__ import annotations

import json
import runpy
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coterie.llm.post_training.user_process import UserProcess
from coterie.runs.log.audit import audit
from tests.libraries.tiny_models import SIZES, transformers
from tests.support.examples import EXAMPLES, PATIENCE_S, output
from tests.support.llm.chats import byte_tokenizer
from tests.support.manual import blocks, invoke

pytestmark = pytest.mark.processes

TASKS = {
    "10_transformers": "transformers",
    "12_keras": "keras",
    "13_lightning": "lightning",
    "14_transforms": "torch",
    "15_sklearn": "sklearn",
}
LOOPS = {"11_lora": "peft", "16_streams": "datasets"}

# A Keras model in a loop of one's own, where callbacks have the model.
KERAS = """
import os
os.environ["KERAS_BACKEND"] = "torch"
import keras
import torch
from torch.utils.data import DataLoader

import coterie
import shop

me = coterie.join()
model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(8), keras.layers.Dense(4)])
loss_of = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
net = coterie.KerasNet(model)
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
loader = DataLoader(shop.samples(), batch_size=64, shuffle=True)
net, optimizer, loader = me.prepare(net, optimizer, loader)
best = keras.callbacks.ModelCheckpoint("best.weights.h5", "loss", save_weights_only=True)
callbacks = keras.callbacks.CallbackList([best], model=model)
callbacks.on_train_begin()
for epoch in me.epochs(2):
    callbacks.on_epoch_begin(epoch)
    for x, y in loader:
        loss = loss_of(y, net(x))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if me.is_first:  # it changes if the plan leaves the first agent idle
        callbacks.on_epoch_end(epoch, {"loss": loss.item()})
    me.print("pass", epoch, loss.item())
callbacks.on_train_end()
"""

# Half the precision in the forward pass, and a model that is compiled.
COMPILED = """
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

import coterie
import shop

me = coterie.join()
torch.manual_seed(0)
model = shop.net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
loader = DataLoader(shop.from_disk(512, 1.0), batch_size=64, shuffle=True)
model, optimizer, loader = me.prepare(model, optimizer, loader)
fast = torch.compile(model, dynamic=True)


def loss_of(x, y):
    with torch.autocast("cpu", dtype=torch.bfloat16):
        scores = fast(x)
        assert scores.dtype == torch.bfloat16
        return F.cross_entropy(scores.float(), y)


loss_of(torch.ones(4, 8), torch.ones(4, dtype=torch.long)).backward()  # compiled before it counts
optimizer.zero_grad()
for epoch in me.epochs(4):
    for x, y in loader:
        loss = loss_of(x, y)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    me.print("loss", loss.item())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    TASKS,
)
def test_a_task_runs_on_two_agents(desk: Any, name: str) -> None:
    pytest.importorskip(TASKS[name], reason=f"needs {TASKS[name]}")
    words = ("--agents", 2, "--epochs", 1)
    out = output(desk.python(EXAMPLES / f"{name}.py", *words))
    assert "acc" in out.splitlines()[-1]


@pytest.mark.parametrize("name", LOOPS)
@pytest.mark.slow
def test_a_loop_runs_alone(desk: Any, name: str) -> None:
    pytest.importorskip(LOOPS[name], reason=f"needs {LOOPS[name]}")
    assert "epoch 0" in output(desk.python(EXAMPLES / f"{name}.py", "--epochs", 1))


@pytest.mark.slow
@pytest.mark.parametrize("name", LOOPS)
def test_a_loop_runs_on_two_agents_and_learns_each_sample_once(desk: Any, name: str) -> None:
    pytest.importorskip(LOOPS[name], reason=f"needs {LOOPS[name]}")
    words = ("--agents", 2, "--strategy", "all-reduce", "--name", "small", "--runs", desk.runs)
    out = output(desk.start("run", *words, "--json", EXAMPLES / f"{name}.py", "--epochs", 2))
    assert json.loads(out.splitlines()[-1])["epochs"] == 2
    assert audit(desk.events()).is_exact


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--dry-run", "--steps 1"])
def test_the_commands_of_the_calculator(tmp_path: Path, monkeypatch: Any, option: str) -> None:
    tokenizer = byte_tokenizer()
    tokenizer.add_special_tokens({"eos_token": "<|im_end|>"})
    tokenizer.save_pretrained(tmp_path / "tiny")
    sizes = {"vocab_size": len(tokenizer), "max_position_embeddings": 1024}
    config = transformers.LlamaConfig(**SIZES | sizes, eos_token_id=tokenizer.eos_token_id)
    transformers.LlamaForCausalLM(config).save_pretrained(tmp_path / "tiny")
    (tmp_path / "examples").symlink_to(EXAMPLES)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES / "24_calculator")
    prepare, imitate, reinforce = blocks(EXAMPLES / "24_calculator/README.md", "sh")[0].splitlines()
    monkeypatch.setattr(sys, "argv", [*prepare.split()[1:], "--model", "tiny"])
    runpy.run_path(sys.argv[0], run_name="__main__")
    invoke(f"{imitate} {option}")
    if option == "--dry-run":  # It leaves no run to start from.
        reinforce = reinforce.replace("finetune calls", "finetune tool-model")
    assert "Objective: GRPO" in invoke(f"{reinforce} {option}")


def test_the_calculator_rewards_only_the_right_call() -> None:
    tool, reward = (f"calculator.py:{name}" for name in ("calculate", "right_call"))
    code = UserProcess(str(EXAMPLES / "24_calculator"), [reward], [tool])
    with closing(code):
        calls = [("calculate", json.dumps({"a": 6, "operator": o, "b": 7})) for o in "*+^"]
        results = [result for result, _ in code.call("call_tools", calls)]
        common = {"place": "", "prompt": [], "text": "", "tokens": [], "columns": {"answer": "42"}}
        responses = [common | {"completion": [{"role": "tool", "content": r}]} for r in results]
        assert code.call("rewards", responses, {}) == [[[0.5, 0, 0]], {}]
    assert "There is no operator ^" in results[2]


@pytest.mark.slow
def test_a_loop_with_keras_and_its_callbacks(desk: Any) -> None:
    pytest.importorskip("keras", reason="needs keras")
    (desk.folder / "small.py").write_text(KERAS)
    words = ("--agents", 2, "--strategy", "all-reduce", "--runs", desk.runs)
    output(desk.start("run", *words, "--json", "small.py"))
    said = [event["text"] for event in desk.events() if event["kind"] == "said"]
    assert [text.split()[:2] for text in said] == [["pass", "0"], ["pass", "1"]]
    assert (desk.folder / "best.weights.h5").exists()


@pytest.mark.slow
def test_half_precision_and_a_compiled_model_in_company(desk: Any) -> None:
    (desk.folder / "small.py").write_text(COMPILED)
    words = (
        "--agents",
        2,
        "--strategy",
        "all-reduce",
        "--set",
        f"agents.join_timeout_s={PATIENCE_S}",
    )
    output(desk.start("run", *words, "--runs", desk.runs, "--json", "small.py"))
    said = [event["text"] for event in desk.events() if event["kind"] == "said"]
    losses = [float(text.split()[1]) for text in said if text.startswith("loss")]
    assert len(losses) == 4
    assert losses[-1] < losses[0]
