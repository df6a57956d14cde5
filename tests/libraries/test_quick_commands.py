"""The shortcuts of `finetune` and `chat` give the results of the plain paths."""

import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.language_model import MODEL_VERSION, LoraSpec
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.generation import plain_engine
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.plain_engine import PlainEngine, is_faster_without_preparation
from coterie.llm.generation.request import Request, Sampling
from coterie.llm.models import remembered
from coterie.llm.models.size import trained_layout
from coterie.machine.files.records import FOLDER_VARIABLE
from coterie.runs.checkpoints.best_weights import read_score
from coterie.split.shards import check, traits
from coterie.split.shards.split_size import split_size
from tests.support.llm.chats import write
from tests.support.llm.finetuning import base_model as base_model
from tests.support.llm.finetuning import finetune
from tests.support.llm.generation import tiny, with_lora, words

SOURCE = ModelSource("a", config={"model_type": "llama"})
calls = []


@remembered.remembered
def count(source: ModelSource, rank: int = 1) -> tuple[int, ...]:
    calls.append(source)
    return (len(calls),)


@pytest.fixture
def records(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "records"))
    monkeypatch.setattr(remembered, "_installed_code", lambda: "code")
    return tmp_path / "records"


def test_a_probe_is_repeated_if_anything_that_it_depends_on_has_changed(records, monkeypatch):
    first = count(SOURCE)
    assert count(replace(SOURCE, revision="other weights"), rank=1) == first
    assert count(replace(SOURCE, model_version=MODEL_VERSION)) == first  # as a run pins it
    others = [
        count(SOURCE, 2),
        count(replace(SOURCE, model_version=1)),
        count(replace(SOURCE, config={**SOURCE.config, "vocab_size": 3})),
        count(replace(SOURCE, trust_remote_code=True)),
        count(replace(SOURCE, trust_remote_code=True)),
    ]
    monkeypatch.setattr(remembered, "_installed_code", lambda: "new code")
    assert len({first, *others, count(SOURCE)}) == 7


def test_a_damaged_or_misplaced_probe_is_repeated(records):
    before = {count(SOURCE, 1), count(SOURCE, 2)}
    first, second = records.iterdir()
    second.write_text(first.read_text())
    first.write_text(first.read_text().replace("[", "[1"))
    assert {count(SOURCE, 1), count(SOURCE, 2)} == {(len(calls) - 1,), (len(calls),)} != before


def test_a_remembered_model_is_described_without_building_it(records, monkeypatch):
    def describe():
        monkeypatch.setattr(traits, "_known", {})
        monkeypatch.setattr(check, "_passed", set())
        return split_size(source, lora), trained_layout(source, lora), traits.traits_of(source)

    source = ModelSource.named("base")
    lora = LoraSpec()
    measured = describe()
    monkeypatch.setattr("transformers.AutoModelForCausalLM.from_config", None)
    assert describe() == measured


@pytest.mark.parametrize("sampling", [Sampling(0), Sampling(seed=1, repetition_penalty=1.5)])
def test_the_plain_engine_responds_as_the_prepared_one_does(sampling):
    requests = [Request(prompt, sampling, 6) for prompt in ((3, 0, 4), (5,))]
    plain = PlainEngine(tiny(), words()).generate(requests)
    assert plain == Engine(tiny(), words()).generate(requests)
    assert all(plain)


def test_only_a_brief_response_of_a_plain_model_skips_the_preparation():
    assert is_faster_without_preparation(tiny(), plain_engine.MAX_BRIEF_TOKENS)
    assert not is_faster_without_preparation(tiny(), plain_engine.MAX_BRIEF_TOKENS + 1)
    assert not is_faster_without_preparation(with_lora(tiny()), 1)


def test_a_brief_chat_gives_the_response_of_the_engine(monkeypatch):
    def chat():
        return CliRunner().invoke(app, ["chat", "base", "1?", "--max-tokens=5", "--json"]).stdout

    with monkeypatch.context() as patch:
        patch.setattr("coterie.serving.models.language_model.Engine", None)
        brief = chat()
    monkeypatch.setattr(plain_engine, "MAX_BRIEF_TOKENS", 0)
    assert '"length"' in brief
    assert chat() == brief


def weights(summary):
    return load_file(Path(summary["folder"], "best.safetensors"))


def is_equal(first, second):
    return first.keys() == second.keys() and all(torch.equal(first[n], second[n]) for n in first)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    ["--set task.lora.dropout=0.5", "--full", "--set best.metric=test_loss --set best.mode=max"],
)
def test_the_model_that_trains_is_compared_as_a_loaded_one_is(options, monkeypatch):
    options = [*options.split(), "--epochs=3", "--validation=0.3"]
    own, _ = finetune(*options, "--agents=1")
    best = read_score(Path(own["folder"], "best.safetensors"))
    assert (best.num_steps < own["steps"]) == ("best.mode=max" in options)
    uncompared, _ = finetune(*options, "--agents=1", "--no-compare")
    assert is_equal(weights(own), weights(uncompared))
    assert own["metrics"] == uncompared["metrics"]
    monkeypatch.setattr("coterie.launch.evaluation.probes.can_reuse_model", lambda job: False)
    loaded, _ = finetune(*options, "--agents=1")
    assert own["sample"] == loaded["sample"]
    for name, means in loaded["comparison"]["models"].items():
        assert own["comparison"]["models"][name] == pytest.approx(means, rel=1e-6)


@pytest.mark.slow
def test_a_resumed_run_is_compared_with_the_start_of_the_first():
    first, second = (finetune(*each)[0] for each in (["--steps=2"], ["--steps=4", "--resume"]))
    before, after = second["comparison"]["models"].values()
    assert before == first["comparison"]["models"]["before"]
    assert after["test_loss"] == pytest.approx(second["metrics"]["test_loss"], rel=1e-5)


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.processes
@pytest.mark.skipif(sys.platform == "win32", reason="Processes start when they are needed.")
@pytest.mark.parametrize(("num_agents", "fork"), [(2, "on"), (1, "off")])
def test_processes_that_stood_by_train_the_same_weights(num_agents, fork, tmp_path, monkeypatch):
    monkeypatch.setenv("COTERIE_FORK", fork)
    write(tmp_path, *({"prompt": f"{n}?", "chosen": "Yup", "rejected": "No"} for n in range(9)))
    options = "--steps=2", f"--agents={num_agents}", "--stages=1"
    with monkeypatch.context() as patch:
        patch.setattr("coterie.launch.start.coordinator_supervisor.start_process", None)
        early, _ = finetune(*options)
    monkeypatch.setattr("coterie.cli.training.finetune.split_standby", lambda _: nullcontext())
    late, _ = finetune(*options)
    torch.testing.assert_close(weights(early), weights(late))
