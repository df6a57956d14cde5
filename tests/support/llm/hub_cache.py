"""Models in the Hub's cache, and joined machines that lack them."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path

import pytest

from coterie.cluster.offers.models import ModelOffer, ModelProvider
from coterie.cluster.received.run_files import RunFiles
from tests.support.fetch_channel import FetchChannel, use_cache
from tests.support.llm.chats import byte_tokenizer, transformers

COMMIT = "a" * 40
SIZES = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}


def save_model(folder: Path):
    (tokenizer := byte_tokenizer(None)).save_pretrained(folder)
    config = transformers.LlamaConfig(**SIZES, vocab_size=len(tokenizer), num_hidden_layers=2)
    (model := transformers.LlamaForCausalLM(config)).save_pretrained(folder, max_shard_size="20KB")
    return model


def save_in_hub_cache(hub: Path):
    (hub / "models--org--base/refs").mkdir(parents=True)
    (hub / "models--org--base/refs/main").write_text(COMMIT)
    return save_model(hub / "models--org--base/snapshots" / COMMIT)


@pytest.fixture(autouse=True)
def empty_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    use_cache(tmp_path / "cache", monkeypatch)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)


@contextmanager
def joined(name: str):
    with FetchChannel() as channel:
        ModelProvider(channel.broker, ModelOffer(Path("first").absolute(), names=[name]))
        with RunFiles(channel.endpoint, channel.keys.join_key, "ann", Path(), Path()):
            yield
