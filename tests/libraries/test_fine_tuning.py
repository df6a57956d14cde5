"""The example of fine-tuning, on a small model of a folder and a made-up text."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from tests.support.examples import EXAMPLES, PATIENCE_S, output
from tests.support.llm.encoders import WORDS, save, transformers

peft = pytest.importorskip("peft", reason="nox -s libraries installs it")
pytestmark = [pytest.mark.processes, pytest.mark.slow]


def test_adapters_are_trained_resumed_and_opened(
    desk: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base, text = tmp_path / "base", tmp_path / "tinyshakespeare" / "input.txt"
    for folder in (base, text.parent):
        folder.mkdir()
    sizes = {"vocab_size": len(WORDS), "n_embd": 128, "n_layer": 2, "n_head": 2}  # over 1 MiB
    save(base, transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)))
    text.write_text("good film bad film " * 200)
    monkeypatch.setenv("COTERIE_DATA", str(tmp_path))
    data = {"name": str(base), "block": 8}
    settings = {
        "task.model.with.name": str(base),
        "task.train": {"call": "pretrained:train_text", "with": data},
        "task.test": {"call": "pretrained:held_out_text", "with": {**data, "num_blocks": 4}},
        "agents": {"local": 2, "use_all": True, "join_timeout_s": PATIENCE_S},
    }
    words = ["train", EXAMPLES / "20_fine_tuning" / "gpt2_lora.yaml", "--runs", desk.runs, "--json"]
    words += [w for key, value in settings.items() for w in ("--set", f"{key}={json.dumps(value)}")]
    output(desk.start(*words))
    run = desk.runs / "gpt2-lora"
    resumed = output(desk.start(*words, "--set", "until.epochs=2", "--resume-from", run))
    assert json.loads(resumed.splitlines()[-1])["epochs"] == 2
    assert audit(read(run / "events.jsonl")).is_exact

    output(desk.start("export", run, "--to", "huggingface", "--out", tmp_path / "adapter"))
    tokens = torch.tensor([[5, 7, 6, 7] * 2])
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    before = model(tokens, labels=tokens).loss
    adapted = peft.PeftModel.from_pretrained(model, tmp_path / "adapter")
    assert adapted(tokens, labels=tokens).loss < before
