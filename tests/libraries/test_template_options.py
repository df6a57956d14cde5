"""A run stores the options of its chat template, and every command renders prompts with them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.job import load_job
from coterie.llm.training_data import chat_examples
from coterie.serving.loading.open import open_model
from coterie.serving.loading.source import Source
from coterie.serving.stages.generation_service import GenerationService
from tests.support.llm.chats import transformers, write
from tests.support.llm.finetuning import finetune
from tests.support.llm.prompts import ASK, DATED, PARTS, THINKS, make_tokenizer, says

OFF, ON = "<think>\n\n</think>", "<think>\n"
QUICK = ("--steps=1", "--agents=1")


@pytest.fixture(autouse=True)
def thinking_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tokenizer = make_tokenizer(THINKS)
    tokenizer.save_pretrained("base")
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
    ids = {
        "vocab_size": len(tokenizer),
        "bos_token_id": None,
        "eos_token_id": tokenizer.eos_token_id,
    }
    config = transformers.LlamaConfig(**sizes, **ids, num_hidden_layers=2)
    transformers.LlamaForCausalLM(config).save_pretrained("base")
    write(tmp_path, *([ASK | {"content": f"{n}?"}, says("Yup")] for n in range(8)))


def opening(model) -> str:
    """Return the text with which a served model's prompt starts the response."""
    return model.tokenizer.decode(model.chat_request([ASK]).prompt).rpartition("assistant:")[2]


def run(*arguments):
    return CliRunner().invoke(app, [*arguments])


@pytest.mark.slow
def test_the_chosen_options_reach_every_use_of_the_run():
    summary, screen = finetune("--full", "--lr=0.02", "--steps=40", "--agents=1")
    assert screen.count("enable_thinking=false") == 1
    assert load_job("runs/chats/job.yaml").task.template_options == {"enable_thinking": False}
    assert summary["sample"]["after"] == run("chat", "chats", "3?").stdout.strip() == "Yup"
    assert run("export", "chats", "--to=huggingface", "--out=out").exit_code == 0
    assert opening(open_model("chats")) == opening(open_model("out")) == OFF
    on = {"template_options": {"enable_thinking": True}}
    assert opening(open_model("out", use=on)) == opening(open_model("base")) == ON
    assert opening(GenerationService(Source.find("chats"), "best", {}, 1).model) == OFF
    assert opening(GenerationService(Source.find("chats"), "best", on, 1).model) == ON
    evaluate = ("evaluate", "chats", "chats.jsonl", "--json")
    uses = ((), ("--use=template_options.enable_thinking=true",))
    as_trained, thinking = (json.loads(run(*evaluate, *use).stdout) for use in uses)
    assert as_trained["test_loss"] < 0.1 < thinking["test_loss"]


@pytest.mark.slow
def test_the_system_prompt_reaches_every_use_of_the_run():
    summary, _ = finetune(*QUICK, "--system-prompt=Be 简短.", "--validation=chats.jsonl")
    assert run("export", "chats", "--to=huggingface", "--out=out").exit_code == 0
    exported = transformers.AutoTokenizer.from_pretrained("out")
    assert exported.apply_chat_template([ASK], tokenize=False).startswith("<start>system:Be 简短.")
    for model in open_model("chats"), GenerationService(Source.find("chats"), "best", {}, 1).model:
        assert "system:Be 简短." in model.tokenizer.decode(model.chat_request([ASK]).prompt)
    scores = json.loads(run("evaluate", "chats", "chats.jsonl", "--json").stdout)
    assert scores["test_loss"] == pytest.approx(summary["metrics"]["test_loss"], abs=1e-4)
    assert (
        "cannot change"
        in finetune("--resume", "--system-prompt=No.", "--validation=chats.jsonl")[0]["error"]
    )


@pytest.mark.slow
def test_a_job_without_options_gets_them_too():
    finetune("--dry-run", *QUICK)
    result = run("train", "chats.yaml", "--set=task.template_options={}")
    assert "enable_thinking=false" in result.output
    assert opening(open_model("chats")) == OFF
    assert finetune("--steps=2", "--agents=1", "--resume")[0]["steps"] == 2
    assert opening(open_model("chats")) == OFF


@pytest.mark.slow
def test_a_resumed_run_keeps_the_options_that_the_user_has_set():
    options = {"steps": 1, "agents": 1, "template_options": {"enable_thinking": True}}
    coterie.finetune("base", "chats.jsonl", **options, show=lambda event: None)
    assert finetune("--steps=2", "--agents=1", "--resume")[0]["steps"] == 2
    assert opening(open_model("chats")) == ON
    result, _ = finetune("--resume", "--template-option=enable_thinking=false")
    assert "cannot change when a run resumes" in result["error"]


@pytest.mark.slow
def test_a_run_with_a_former_data_version_is_served_as_before():
    finetune(*QUICK, "--set=task.data_version=2")
    assert finetune("--steps=2", "--agents=1", "--resume")[0]["steps"] == 2
    assert open_model("chats").tokenizer.chat_template == THINKS


@pytest.mark.slow
def test_a_resumed_run_keeps_its_date():
    Path("base/chat_template.jinja").write_text(DATED)
    assert "keep 2020-02-03" in finetune(*QUICK, "--set=task.template_date=2020-02-03")[1]
    assert "keep 2020-02-03" in finetune("--steps=2", "--agents=1", "--resume")[1]
    assert str(load_job("runs/chats/job.yaml").task.template_date) == "2020-02-03"


@pytest.mark.slow
def test_choosing_options_does_not_tokenize_the_data_again(monkeypatch):
    write(Path(), [ASK, says(str(Path.cwd()))])  # No other test has cached these tokens.
    calls, tokenize = [], chat_examples.TokenizedFile
    monkeypatch.setattr(chat_examples, "TokenizedFile", lambda *a: calls.append(1) or tokenize(*a))
    finetune(*QUICK)
    assert len(calls) == 1


@pytest.mark.slow
def test_a_template_of_the_processor_is_used():
    Path("base/chat_template.jinja").unlink()
    Path("base/chat_template.json").write_text(json.dumps({"chat_template": PARTS}))
    finetune(*QUICK)
    for model in map(open_model, ("base", "chats")):
        prompt = model.tokenizer.decode(model.chat_request([ASK]).prompt)
        assert prompt == "<start>user\nq<end>\n<start>assistant\n"


def test_a_wrong_option_is_refused_by_every_command():
    assert "no option `think`" in finetune("--template-option=think=false")[0]["error"]
    assert "no option `think`" in run("chat", "base", "q", "--use=template_options.think=1").output


def test_a_dry_run_marks_the_trained_part_of_an_example():
    write(Path(), [ASK | {"content": "[red]\x1b[2J"}, says("Yup", "Hm")])
    screen = run("finetune", "base", "chats.jsonl", "--dry-run").stdout
    assert [line for line in screen.splitlines() if " | " in line] == [
        r" prompt | <start>user:[red]\x1b[2J<end><start>assistant:<think>\n",
        r"TRAINED | Hm\n",
        "TRAINED | </think>Yup<end>",
    ]
    assert finetune("--dry-run")[0]["example"][1] == {
        "text": "Hm\n</think>Yup<end>",
        "trained": True,
    }
    assert not Path("runs").exists()
