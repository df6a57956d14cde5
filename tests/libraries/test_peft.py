"""PEFT's adapters are learned as by the library's own Trainer, and saved in PEFT's own format."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.utils.data import TensorDataset

import coterie
from coterie.tasks.outputs import own_loss
from coterie.types import Layout
from tests.libraries.tiny_models import (
    SGD,
    as_loaded,
    bert,
    check,
    few,
    learn_on_two,
    learn_with_trainer,
    llama,
    pad,
    texts,
)

peft = pytest.importorskip("peft", reason="nox -s libraries installs it")

INPUTS = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
PAIRS = TensorDataset(INPUTS, INPUTS.argmax(dim=1))
ADAPTERS = {
    "llama": (llama, ["q_proj", "v_proj"], Tensor.tolist),
    "tokens": (functools.partial(bert, "BertForTokenClassification"), ["query", "value"], few),
}


def adapted(case: str, folder: Path) -> Any:
    """A pretrained model with adapters that already do something."""
    make, modules, _ = ADAPTERS[case]
    model = as_loaded(make(), folder)
    torch.manual_seed(1)
    config = peft.LoraConfig(r=2, target_modules=modules, init_lora_weights=False)
    return peft.get_peft_model(model, config)


@pytest.mark.parametrize("case", ADAPTERS)
def test_adapters_are_learned_and_saved(case: str, tmp_path: Path) -> None:
    rows = texts(ADAPTERS[case][2])
    given = adapted(case, tmp_path / "base")
    task = coterie.Supervised("t", given, rows, rows, loss=own_loss, collate=pad)
    model = task.build()
    assert all(part.training for part in model.modules())
    wanted = learn_with_trainer(task.build(), rows, SGD, tmp_path)
    for learned in learn_on_two(task, SGD):
        check(learned, wanted)
    model.load_state_dict(learned)
    model.save_pretrained(tmp_path / "adapters")
    base = type(model.get_base_model()).from_pretrained(tmp_path / "base")
    loaded = peft.PeftModel.from_pretrained(base, tmp_path / "adapters")
    inputs = {name: value for name, value in pad(rows.select(range(4))).items() if name != "labels"}
    assert torch.equal(loaded(**inputs).logits, model.eval()(**inputs).logits)
    assert not torch.equal(loaded(**inputs).logits, given.eval()(**inputs).logits)


def test_adapters_alone_travel_and_a_checkpoint_holds_the_whole(tmp_path: Path) -> None:
    base = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 4))
    model = peft.get_peft_model(base, peft.LoraConfig(r=2, target_modules=["0", "2"]))
    layout = Layout.of(model)
    assert layout.size == 2 * (4 + 32) + 2 * (32 + 4)
    assert all("lora_" in name for name in layout.names)
    task = coterie.Supervised("lora", model, PAIRS, PAIRS)
    adam = functools.partial(optim.AdamW, lr=0.05)
    given: dict[str, Any] = {"runs": tmp_path, "show": lambda event: None}
    result = coterie.train(task, adam, 16, {"steps": 4}, **given)
    learned = result.weights()
    frozen = [name for name, p in model.named_parameters() if not p.requires_grad]
    assert frozen
    for name, value in model.state_dict().items():
        assert torch.equal(value, learned[name]) == (name in frozen)
    on = coterie.train(task, adam, 16, {"steps": 8}, resume=result.folder, **given)
    whole = coterie.train(task, adam, 16, {"steps": 8}, **given)
    for name, value in whole.weights().items():
        assert torch.equal(value, on.weights()[name])
