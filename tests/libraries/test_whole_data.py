"""A language model trains on all of its data, with the tokens that are new to it."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.job import load_job, load_run_job
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.base_model import pinned
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import pin_base_model
from coterie.tasks.fine_tuning import LanguageModel
from coterie.tasks.post_training import PostTrainingData
from tests.support.llm.chats import byte_tokenizer, trained, transformers, write
from tests.support.llm.finetuning import finetune

TAGS = "<GOOD>", "<BAD>"


@pytest.fixture(autouse=True)
def base(tmp_path, monkeypatch):
    """A model with tied embeddings and a context of 2,048 tokens, which was resized for TAGS."""
    monkeypatch.chdir(tmp_path)
    tokenizer = byte_tokenizer()
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=32,
        num_attention_heads=2,
        num_hidden_layers=2,
        max_position_embeddings=2048,
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    model = transformers.LlamaForCausalLM(config)
    tokenizer.add_tokens([*TAGS])
    model.resize_token_embeddings(len(tokenizer))
    model.save_pretrained("base")
    tokenizer.save_pretrained("base")
    write(tmp_path, *({"question": f"{n}{'+-'[n % 2]}", "answer": TAGS[n % 2]} for n in range(40)))
    return tokenizer


def started(**keys):
    task = {"kind": "language_model", "model": "base", "train": "chats.jsonl", **keys}
    job = coterie.Job(name="x", task=task, optimizer="torch.optim:SGD", batch=1, until={"steps": 1})
    return pin_base_model(job, None).task


def answers(*lengths):
    write(Path(), *({"question": f"{n}?", "answer": "z" * size} for n, size in enumerate(lengths)))


def test_a_long_conversation_is_trained_to_its_end_and_memory_is_planned_for_it(base):
    answers(5, 1500)
    spec = started(validation=0)
    example = LanguageModel("x", spec, ".").train[1]
    assert trained(base, example) == "z" * 1500 + "<end>"
    assert spec.planned_tokens == len(example["input_ids"])


def test_a_conversation_beyond_the_context_is_a_bad_record_unless_the_user_cuts_it():
    answers(5, 3000, 5, 2500)
    with pytest.raises(JobError, match=r"Line 2: .* --max-length 2048\. 1 more .*: line 4"):
        LanguageModel("x", started(), ".")
    assert "2 truncated" in finetune("--dry-run", "--max-length", "2048")[1]


@pytest.mark.parametrize(
    ("record", "keys"),
    [
        ({"prompt": "a", "chosen": "z" * 3000, "rejected": "y"}, {"dpo": {}}),
        ({"prompt": "z" * 3000, "answer": "1"}, {"grpo": {"rewards": ["number"]}}),
    ],
)
def test_post_training_refuses_a_record_beyond_the_context(record, keys):
    write(Path(), record)
    with pytest.raises(JobError, match="the model's context has 2,048"):
        PostTrainingData.load(started(**keys), ".")


def test_generated_responses_get_the_room_that_the_longest_prompt_needs():
    write(Path(), {"prompt": "z" * 1500, "answer": "1"})
    data = PostTrainingData.load(started(grpo={"rewards": ["number"], "max_new_tokens": 300}), ".")
    assert data.max_length == len(data.records.train[0].tokens) + 300


def test_a_stored_run_keeps_its_length():
    spec = LanguageModelSpec(model="base", train="chats.jsonl")
    before = {"kind": "language_model", "model": "base", "train": "chats.jsonl", "data_version": 4}
    assert pinned(spec, ".", before).max_length == 1024


def test_a_template_without_a_place_for_reasoning_gets_it_as_text(base):
    write(Path(), {"question": "2+2?", "reasoning": "Two and two", "answer": "4"})
    [example] = LanguageModel("x", started(), ".").train
    assert trained(base, example) == "<think>\nTwo and two\n</think>\n\n4<end>"


@pytest.mark.slow
def test_only_the_new_tokens_of_the_data_are_trained(base):
    assert started().lora.tokens == base.convert_tokens_to_ids([*TAGS])
    assert started(lora={"full_modules": ["lm_head"]}).lora.tokens is None
    assert "new to the model: <GOOD>, <BAD>." in finetune("--dry-run")[0]["warnings"][0]
    answers(5, 5)
    assert started().lora.tokens is None


def test_an_agent_refuses_new_tokens_that_the_adapter_lacks():
    task = LanguageModel(
        "x", pinned(LanguageModelSpec(model="base", train="chats.jsonl"), "."), "."
    )
    with pytest.raises(JobError, match=r"<GOOD>, <BAD>\. .*task\.lora\.tokens"):
        task.check_learning(torch.nn.Identity())


def test_the_adapter_starts_as_the_base_model():
    tokens = torch.arange(240, 262)[None]
    expected = transformers.AutoModelForCausalLM.from_pretrained("base")(tokens).logits
    found = LanguageModel("x", started(precision="float32"), ".").build()(tokens).logits
    assert torch.equal(found, expected)


@pytest.mark.slow
@pytest.mark.parametrize("placement", ["--agents=1", "--agents=2 --stages=2"])
def test_new_tokens_are_learnt_and_survive_a_resume_and_a_merge(placement):
    options = "--lr=0.01", "--name=tags", *placement.split()
    finetune(*options, "--steps=50")
    summary, _ = finetune(*options, "--steps=100", "--resume")
    assert load_run_job(Path(summary["folder"])).task.lora.tokens
    assert load_job("tags.yaml").task.lora.tokens is None
    responses = coterie.generate("tags", ["77+", "77-"], max_tokens=3)
    assert [(each, each.finish_reason) for each in responses] == [(tag, "stop") for tag in TAGS]
    with pytest.warns(UserWarning, match="cut off"):
        assert coterie.generate("tags", "77+", max_tokens=1).finish_reason == "length"
    for name, *merge in (("merged", "--merge"), ("adapter",)):
        result = CliRunner().invoke(
            app, ["export", "tags", "--to=huggingface", "--out", name, *merge]
        )
        assert result.exit_code == 0, result.output
        assert coterie.generate(name, ["77+", "77-"], max_tokens=3) == [*TAGS]


@pytest.mark.slow
def test_a_private_federation_trains_the_new_tokens_of_its_owner():
    Path("fed.yaml").write_text(
        "name: fed\ntask: {kind: language_model, model: base, train: chats.jsonl}\nbatch: 4\n"
        "optimizer: torch.optim:AdamW\nfederation: {guests: 2, local_steps: 1}\n"
        "privacy: {unit: record, epsilon: 8}\nuntil: {rounds: 1}\n"
    )
    result = CliRunner().invoke(app, ["federate", "fed.yaml", "--simulate"])
    assert (result.exit_code, "<GOOD>, <BAD>" in result.output) == (0, True), result.output
