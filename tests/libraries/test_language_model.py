"""The language-model task trains like a padded batch, and its runs store only the adapter."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.job import Job, load_job
from coterie.data.pretrained import base_model
from coterie.errors import CoterieError, JobError
from coterie.launch.start.choose_trainer import launch
from coterie.llm.generation.request import Limits
from coterie.llm.generation.whole_model import whole_model_runner
from coterie.llm.training import loss
from coterie.llm.training.attention import enable_packing, is_packed
from coterie.llm.training.packing import count_labels
from coterie.tasks.fine_tuning import LanguageModel
from coterie.tasks.sharing.receiver import is_remote
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.libraries import tiny_models
from tests.libraries.tiny_models import IGNORED, NUM_TOKENS, SGD, transformers
from tests.support.llm.language_task import (
    ARCHITECTURES,
    TOKENS,
    peft,
    spec,
    tiny,
)
from tests.support.llm.language_task import root as root
from tests.support.shared_data import assert_same_training, moved, receiving
from tests.support.shared_data import build as build_learner

UNPACKED = ("lfm2", "bloom")  # One has convolutions over tokens, the other its own attention.


def examples() -> list[Any]:
    rng, found = np.random.default_rng(0), []
    for length in (9, 2, 12, 5, 7):
        ids = rng.integers(1, NUM_TOKENS, length)
        is_trained = (rng.random(length) < 0.5) | (np.arange(length) == 1)
        found.append({"input_ids": ids, "labels": np.where(is_trained, ids, IGNORED)})
    return found


def padded_loss(model: Any, rows: list[Any]) -> torch.Tensor:
    batch = tiny_models.pad([{key: row[key].tolist() for key in row} for row in rows])
    lengths = torch.tensor([len(row["input_ids"]) for row in rows])
    batch["attention_mask"] = (torch.arange(int(lengths.max())) < lengths[:, None]).long()
    return model(**batch).loss


@pytest.mark.parametrize("architecture", ARCHITECTURES)
@pytest.mark.parametrize("free_bytes", [1 << 40, 0], ids=["kept", "recomputed"])
def test_loss_and_gradient_equal_those_of_a_padded_batch(
    architecture: str, free_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, rows = tiny(architecture), examples()
    expected = padded_loss(model, rows)
    gradients = torch.autograd.grad(expected, [*model.parameters()])
    monkeypatch.setattr(loss, "CPU_TOKENS", 16)
    monkeypatch.setattr(loss, "free_bytes", lambda device: free_bytes)
    enable_packing(model)
    assert is_packed(model) == (architecture not in UNPACKED)
    for part in loss.summed_losses(model, rows):
        (part / count_labels(rows)).backward()
    assert loss.mean_loss(model, rows) == pytest.approx(expected.item(), rel=1e-5)
    for parameter, gradient in zip(model.parameters(), gradients, strict=True):
        torch.testing.assert_close(parameter.grad, gradient, rtol=1e-3, atol=1e-5)


def test_generation_in_the_same_process_does_not_change_the_loss() -> None:
    model, rows = tiny("llama"), examples()
    expected = padded_loss(model, rows).item()
    enable_packing(model)
    whole_model_runner(tiny("llama"), Limits(16, 16))  # Both register an attention function.
    assert loss.mean_loss(model, rows) == pytest.approx(expected, rel=1e-5)


def train(root: Path, steps: int = 3, resume: Path | None = None, **keys: Any) -> Path:
    job = Job(
        name="tuned",
        task=spec(**keys),
        optimizer={"call": "torch.optim:AdamW", "with": {"lr": 0.01}},
        batch=8,
        until={"steps": steps},
        agents=1,
        root=str(root),
    )
    result = launch(job, root / "runs", resume, lambda event: None)
    assert result.exit_code == 0, result.summary
    return result.folder


def test_unequal_agents_reach_the_weights_of_trainer(root: Path) -> None:
    tuning: Any = LanguageModel("t", spec(max_grad_norm=None), str(root))
    start = ModelLearner(LearnerSetup(tuning, SGD)).weights()
    base = transformers.AutoModelForCausalLM.from_pretrained("base", dtype=torch.float32)
    config = peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(base, config)
    model.load_state_dict(start, strict=False)
    rows = tiny_models.datasets.Dataset.from_list(tuning.examples.train)
    expected = tiny_models.learn_with_trainer(model, rows, SGD, root)
    for weights in tiny_models.learn_on_two(tuning, SGD):
        assert weights.keys() == start.keys()
        tiny_models.check(weights, {name: expected[name] for name in start})


def test_the_gradient_is_clipped(root: Path) -> None:
    learner = ModelLearner(LearnerSetup(LanguageModel("t", spec(max_grad_norm=0.01), "."), SGD))
    before_N = learner.vector()
    learner.step(range(8))
    assert float((learner.vector() - before_N).norm()) == pytest.approx(0.5 * 0.01, rel=1e-3)


def test_bfloat16_keeps_the_adapter_in_float32(root: Path) -> None:
    exact, fast = (
        ModelLearner(LearnerSetup(LanguageModel("t", spec(precision=precision), "."), SGD))
        for precision in ("float32", "bfloat16")
    )
    assert {p.dtype for p in exact.model.parameters()} == {torch.float32}
    kinds = {(p.requires_grad, p.dtype) for p in fast.model.parameters()}
    assert kinds == {(True, torch.float32), (False, torch.bfloat16)}
    assert fast.step(range(8)) == pytest.approx(exact.step(range(8)), rel=0.02)


@pytest.mark.slow
def test_a_run_stores_only_its_adapter_and_resumes_exactly(root: Path) -> None:
    whole, run = train(root, steps=5), train(root, steps=2)
    for path in (run / "best.safetensors", *run.glob("checkpoints/*/model.safetensors")):
        assert all("lora_" in name for name in load_file(path))
    with pytest.raises(JobError, match="cannot change when a run resumes"):
        train(root, steps=5, resume=run, lora={"alpha": 1.0})
    train(root, steps=5, resume=run)
    resumed, expected = (coterie.load(each, "latest")(TOKENS).logits for each in (run, whole))
    assert torch.equal(resumed, expected)


def test_a_changed_base_model_is_refused(root: Path) -> None:
    run = train(root)
    assert load_job(run / "job.yaml").task.revision.startswith("sha256:")
    tiny("llama").save_pretrained("base")
    with pytest.raises(JobError, match="not those with which the run was started"):
        coterie.load(run)
    with pytest.raises(CoterieError, match="not those with which the run was started"):
        train(root, steps=5, resume=run)
    shutil.rmtree("base")
    with pytest.raises(JobError, match="does not exist on this machine"):
        coterie.load(run)


def test_a_resumed_run_keeps_its_commit(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for commit in ("a" * 40, "b" * 40):
        cached = Path(f"snapshots/{commit}/config.json")
        monkeypatch.setattr(base_model, "download_file", lambda *_, path=cached: path)
        assert base_model.pinned(spec(model="org/name"), root).revision == commit
    stored = spec(model="org/name", revision="a" * 40).model_dump()
    assert base_model.pinned(spec(model="org/name"), root, stored).revision == "a" * 40


@pytest.mark.slow
@pytest.mark.parametrize("lora", [8, None])
def test_an_export_gives_the_outputs_of_the_run(root: Path, lora: int | None) -> None:
    Path("base/special_tokens_map.json").write_text('{"eos_token": "<end>"}')
    expected = coterie.load(train(root, lora=lora))(TOKENS).logits
    load = transformers.AutoModelForCausalLM.from_pretrained
    assert not torch.allclose(load("base", dtype=torch.float32)(TOKENS).logits, expected, atol=0.01)
    export = ["export", "tuned", "--to", "huggingface"]
    assert CliRunner().invoke(app, export).exit_code == 0
    found = load("tuned-huggingface", dtype=torch.float32)(TOKENS).logits
    torch.testing.assert_close(found, expected)
    assert transformers.AutoTokenizer.from_pretrained("tuned-huggingface").chat_template
    merged = CliRunner().invoke(app, [*export, "--merge"])
    if lora is None:
        assert "no adapter to merge" in merged.output
        return
    assert not Path("tuned-merged/adapter_config.json").exists()
    assert Path("tuned-merged/special_tokens_map.json").read_text() == '{"eos_token": "<end>"}'
    torch.testing.assert_close(load("tuned-merged")(TOKENS).logits, expected, rtol=0, atol=1e-4)
    again = ["export", "tuned-huggingface", "--to", "huggingface", "--merge", "--out", "again"]
    assert CliRunner().invoke(app, again).exit_code == 0
    torch.testing.assert_close(load("again")(TOKENS).logits, expected, rtol=0, atol=1e-4)
    assert transformers.AutoTokenizer.from_pretrained("again").chat_template
    mixed = CliRunner().invoke(app, [*export, "--merge", "--out", "tuned-huggingface"])
    assert "already holds an adapter" in mixed.output


def test_a_merged_model_stops_where_its_responses_end(root: Path) -> None:
    transformers.GenerationConfig(eos_token_id=9).save_pretrained("base")
    train(root, steps=1)
    options = "--to", "huggingface", "--merge", "--step", "latest"  # One step may lose to the base.
    assert CliRunner().invoke(app, ["export", "tuned", *options]).exit_code == 0
    assert transformers.GenerationConfig.from_pretrained("tuned-merged").eos_token_id == [9, 0]


@pytest.mark.parametrize(
    ("kind", "message"),
    [("BertForMaskedLM", "reads later tokens"), ("BertModel", "has no weights for")],
)
def test_an_encoder_is_refused(root: Path, kind: str, message: str) -> None:
    tiny_models.bert(kind).save_pretrained("base")
    with pytest.raises(JobError, match=message):
        LanguageModel("t", spec(), ".").build()


def test_an_encoder_decoder_is_refused(root: Path) -> None:
    tiny_models.t5().save_pretrained("base")
    with pytest.raises(JobError, match="has an encoder and a decoder"):
        LanguageModel("t", spec(), ".")


def test_an_unknown_layer_is_refused(root: Path) -> None:
    with pytest.raises(JobError, match="names k_prj"):
        LanguageModel("t", spec(lora={"modules": ["q_proj", "k_prj"]}), ".").build()


def test_agents_detect_other_examples(root: Path) -> None:
    def digest(**keys: Any) -> int:
        tuning = LanguageModel("t", spec(**keys), ".")
        return ModelLearner(LearnerSetup(tuning, SGD)).ready().order_digest

    assert digest() == digest() != digest(max_length=6)


@pytest.mark.slow
def test_an_agent_without_the_file_trains_alike(root: Path) -> None:
    keys = {"optimizer": "torch.optim:AdamW", "batch": 8, "until": {"steps": 1}}
    job = Job(name="t", task=spec(model=str(root / "base")), root=str(root), **keys)
    assert assert_same_training(job, root / "pi") == []
    (root / "pi/chats.jsonl").write_text((root / "chats.jsonl").read_text())
    with receiving(job):
        assert not is_remote(build_learner(moved(job, root / "pi")).task)
    (root / "pi/chats.jsonl").write_text((root / "chats.jsonl").read_text().replace("w7", "w8"))
    assert "chats.jsonl on pi differs" in assert_same_training(job, root / "pi")[0]
