"""The current model families work in every command, as the manual's table says.

`UPDATE_DOCS=1 pytest tests/libraries/test_families.py` rewrites the table.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from tests.libraries.families import FAMILIES, save_family, save_full_size_config, transformers
from tests.libraries.family_checks import COLUMNS, RECORDS, WORKS, Checks, peft
from tests.support.desk import COTERIE

pytestmark = [pytest.mark.slow, pytest.mark.sweep]

PAGE = Path(__file__).parents[2] / "docs/reference/models.md"
MAX_RECOMPUTED_TOKENS = 100
LARGE_CLUSTER = ["--agents", "16", "--memory", "400GB"]


@pytest.mark.parametrize("name", FAMILIES)
def test_a_family_works_as_the_manual_says(name, tmp_path):
    checks = Checks(save_family(name, tmp_path / "base"), tmp_path)
    outcomes = {column: checks.run(column, shows_traceback=True) for column in COLUMNS}
    assert {column: each for column, each in outcomes.items() if each.kind != WORKS} == {}
    measured = outcomes["generation"].measured
    assert measured["recomputed"] <= MAX_RECOMPUTED_TOKENS
    cells = ["yes" for _ in COLUMNS] + ["yes" if measured["is_batched"] else "no"]
    start = f"| {FAMILIES[name].title} | "
    row = f"{start}{' | '.join(cells)} | {measured['recomputed']} |"
    if os.environ.get("UPDATE_DOCS"):
        PAGE.write_text(re.sub(f"(?m)^{re.escape(start)}.*", row, PAGE.read_text()))
    assert [line for line in PAGE.read_text().splitlines() if line.startswith(start)] == [row]


def plan(folder, *options):
    command = ["plan", "--model", str(folder), *LARGE_CLUSTER, *options, "--json"]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, (result.output, result.exception)
    return json.loads(result.stdout)


@pytest.mark.parametrize("options", [[], ["--serve"]], ids=["train", "serve"])
@pytest.mark.parametrize("name", FAMILIES)
def test_a_full_size_model_is_planned_without_its_weights(name, options, tmp_path):
    found = plan(save_full_size_config(name, tmp_path), *options)
    config = transformers.AutoConfig.from_pretrained(tmp_path)
    with torch.device("meta"):
        model = getattr(transformers, FAMILIES[name].architecture)(config)
    # A split leaves out the encoders.
    assert 0.85 * model.num_parameters() < found["parameters"] <= model.num_parameters()
    assert found["fits"]


@pytest.mark.processes
@pytest.mark.parametrize("name", ["gemma4-e", "qwen3.5", "nemotron-h"])
def test_the_commands_split_serve_and_export_a_family(name, tmp_path):
    def coterie(*arguments):
        command = [sys.executable, COTERIE, *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=900)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    base = save_family(name, tmp_path / "base")
    (tmp_path / "chats.jsonl").write_text("".join(json.dumps(each) + "\n" for each in RECORDS))
    training = ["--steps", "3", "--lr", "0.02", "--stages", "2", "--name", "run"]
    coterie("finetune", "base", "chats.jsonl", "--agents", "2", *training)
    chat = ["chat", "run", "1?", "--json", "--max-tokens", "12", "--temperature", "0"]
    response = json.loads(coterie(*chat, "--stages", "2", "--memory", "1GB"))["response"]
    coterie("export", "run", "--to", "huggingface", "--out", "adapter")
    coterie("export", "run", "--to", "huggingface", "--out", "merged", "--merge")

    load = getattr(transformers, FAMILIES[name].architecture).from_pretrained
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "merged")
    messages = [{"role": "user", "content": "1?"}]
    inputs = tokenizer.apply_chat_template(
        messages, add_generation_prompt=True, return_tensors="pt"
    )

    def respond(model):
        tokens = model.generate(**inputs, max_new_tokens=12, do_sample=False)
        return tokenizer.decode(tokens[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True)

    assert respond(load(tmp_path / "merged")) == response != respond(load(base))
    assert respond(peft.PeftModel.from_pretrained(load(base), tmp_path / "adapter")) == response
