"""A tiny real model whose weights make it think, answer, call a tool and report its result."""

from __future__ import annotations

from itertools import pairwise

import pytest
import torch

transformers = pytest.importorskip("transformers", reason="nox -s libraries installs it")
tokenizers = pytest.importorskip("tokenizers")

# The model sees little more than the previous token, so a turn's marker says what is due.
TEMPLATE = (
    "{% macro turn(previous) %}<|start|>assistant{% if previous.role == 'tool' %}<|report|>"
    "{% elif tools %}<|act|>{% else %}<|answer|>{% endif %}{% endmacro %}"
    "{% if tools %}<|start|>tools\n{{ tools | tojson }}<|end|>{% endif %}"
    "{% for m in messages %}"
    "{% if m.role == 'system' and not loop.first %}{{ raise_exception('Late system.') }}{% endif %}"
    "{% if m.role == 'assistant' %}{{ turn(messages[loop.index0 - 1]) }}"
    "{% else %}<|start|>{{ m.role }}:{% endif %}"
    "{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>"
    "{% endfor %}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}{{ turn(messages[-1]) }}"
    "{% if enable_thinking is false and not tools %}<think></think>{% endif %}{% endif %}"
)
SPECIAL = ["<|start|>", "<|end|>", "<|report|>", "<|act|>", "<|answer|>"]
SPECIAL += ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>", "<|fim_pad|>"]
MARKERS = ["<think>", "</think>", "<tool_call>", "</tool_call>"]
THOUGHT, ANSWER, REPORT = "Lyon? No.", "It is Paris.", "It is sunny."
CALL = ['{"name": "get_weather", ', '"arguments": {"city": ', '"Paris"', "}}"]
CHAINS = (
    ["<|answer|>", "<think>", "Lyon?", " No.", "</think>", "It is", " Paris."],
    ["<|act|>", "<tool_call>", *CALL, "</tool_call>"],
    ["<|report|>", "It is sun", "ny."],
    ["<|fim_middle|>", "a + b", "<|fim_pad|>", "Junk"],
    ["{", '"city": "Paris"}'],
)
# Where a grammar rules out the next token of a chain, the model prefers these.
PREFERENCES = {"<|end|>": 4, "{": 3, "}": 2, "P": 1, **dict.fromkeys(" \t\r\n", -1)}


def make_tokenizer():
    level = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    words = [word for chain in CHAINS for word in chain if word not in SPECIAL + MARKERS]
    pieces = [*sorted(level.alphabet()), *(level.pre_tokenize_str(word)[0][0] for word in words)]
    vocabulary = {piece: n for n, piece in enumerate(dict.fromkeys(pieces))}
    core = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
    core.pre_tokenizer, core.decoder = level, tokenizers.decoders.ByteLevel()
    core.add_special_tokens(SPECIAL)
    core.add_tokens(MARKERS)
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, eos_token="<|end|>", chat_template=TEMPLATE
    )


def save_reciter(folder):
    """Save the model. Its random layers change its scores, but not its choices."""
    tokenizer = make_tokenizer()
    size = len(tokenizer)
    config = transformers.Qwen3Config(
        vocab_size=size,
        hidden_size=size,
        intermediate_size=8,
        num_hidden_layers=2,
        head_dim=8,
        num_attention_heads=1,
        num_key_value_heads=1,
        max_position_embeddings=4096,
        eos_token_id=tokenizer.eos_token_id,
    )
    torch.manual_seed(0)
    model = transformers.Qwen3ForCausalLM(config).requires_grad_(False)
    model.model.embed_tokens.weight.copy_(10 * torch.eye(size))
    ids, head = {tokenizer.decode([n]): n for n in range(size)}, model.lm_head.weight
    for token, weight in PREFERENCES.items():
        head[ids[token]] += weight
    for chain in CHAINS:
        for token, following in pairwise(chain):
            head[ids[following], ids[token]] = 7
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder
