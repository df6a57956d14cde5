"""A byte-level tokenizer, chat templates and files of conversations."""

from __future__ import annotations

import json

import pytest

from coterie.llm.training_data.chat_examples import IGNORED

transformers = pytest.importorskip("transformers", reason="nox -s libraries installs it")
tokenizers = pytest.importorskip("tokenizers")

TURN = "<start>{{ m.role }}\n{{ m.content }}<end>{{ '\\n' }}"
HEADER = "{% if add_generation_prompt %}<start>assistant\n{% endif %}"
CHATML = "{% for m in messages %}" + TURN + "{% endfor %}" + HEADER
WITH_TOOLS = "{{ tools | tojson if tools else '' }}" + CHATML.replace(
    "<end>", "{% for c in m.tool_calls %}{{ c.function.arguments.city }}{% endfor %}<end>"
)
CALL = {"function": {"name": "weather", "arguments": '{"city": "Oslo"}'}}


def byte_tokenizer(template: str | None = CHATML):
    """One token for each byte, and one for " A", which spans the start of a response."""
    pieces = [*sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()), "ĠA"]
    model = tokenizers.models.BPE({piece: n for n, piece in enumerate(pieces)}, [("Ġ", "A")])
    backend = tokenizers.Tokenizer(model)
    backend.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.post_processor = tokenizers.processors.ByteLevel(trim_offsets=True)
    backend.decoder = tokenizers.decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<eos>")
    tokenizer.add_tokens(["<start>", "<end>"], special_tokens=True)
    tokenizer.chat_template = template
    return tokenizer


def chat(*contents: str) -> list[dict]:
    return [{"role": ("user", "assistant")[n % 2], "content": c} for n, c in enumerate(contents)]


def write(folder, *records, name="chats.jsonl"):
    path = folder / name
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def trained(tokenizer, example) -> str:
    return tokenizer.decode(example["labels"][example["labels"] != IGNORED])
