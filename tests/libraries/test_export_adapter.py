"""An exported folder holds one model, which stops where its responses end."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.config.language_model import LoraSpec
from coterie.llm.training.lora_targets import with_adapter
from tests.support.llm.chats import byte_tokenizer, transformers
from tests.support.llm.exports import export
from tests.support.llm.language_task import tiny


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    """A base model without a chat template, and an adapter with one."""
    monkeypatch.chdir(tmp_path)
    tiny("llama").save_pretrained("base")
    byte_tokenizer(None).save_pretrained("base")
    base = transformers.AutoModelForCausalLM.from_pretrained("base")
    with_adapter(base, LoraSpec(rank=2)).save_pretrained("adapter")
    byte_tokenizer().save_pretrained("adapter")


def test_a_merged_adapter_folder_stops_at_the_end_of_its_turn():
    assert export("adapter", "--merge", "--out", "out").exit_code == 0
    end = byte_tokenizer().convert_tokens_to_ids("<end>")
    assert end in transformers.GenerationConfig.from_pretrained("out").eos_token_id


def test_an_export_does_not_inherit_the_template_of_the_one_that_it_replaces():
    assert export("adapter", "--merge", "--out", "out").exit_code == 0
    Path("out/notes.txt").touch()
    assert export("base", "--out", "out").exit_code == 0
    assert not transformers.AutoTokenizer.from_pretrained("out").chat_template
    assert Path("out/notes.txt").exists()


def test_merging_does_not_overwrite_the_base_model():
    assert export("adapter", "--merge", "--out", "base").exit_code != 0


def test_an_adapter_keeps_the_special_tokens_that_only_the_type_of_its_base_implies():
    config = transformers.GPT2Config(vocab_size=4, n_embd=8, n_layer=1, n_head=1, eos_token_id=3)
    transformers.GPT2LMHeadModel(config).save_pretrained("gpt2")
    vocabulary = {"a": 0, "b": 1, "ab": 2, "<|endoftext|>": 3}
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[("a", "b")]).save_pretrained("gpt2")
    Path("gpt2/tokenizer_config.json").write_text('{"model_max_length": 1024}')  # as on the Hub
    base = transformers.AutoModelForCausalLM.from_pretrained("gpt2")
    with_adapter(base, LoraSpec(rank=2)).save_pretrained("tuned")
    assert export("tuned", "--out", "out").exit_code == 0
    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    assert tokenizer.bos_token == tokenizer.eos_token == "<|endoftext|>"
