"""Conversations become tokens of which only the responses are labelled, with any template."""

from __future__ import annotations

import json

import pytest

from coterie.config.chat_options import ChatOptions
from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.loading import load_config, load_tokenizer
from coterie.errors import JobError
from coterie.llm.chat.chat_prompt import render_prompt
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE, end_token_ids
from coterie.llm.training_data import chats
from coterie.llm.training_data.chat_examples import IGNORED, load_examples, tokenize_file
from coterie.serving.models import huggingface
from tests.support.llm.chats import (
    CALL,
    CHATML,
    WITH_TOOLS,
    byte_tokenizer,
    chat,
    trained,
    transformers,
    write,
)

# Like Qwen3's, this template gives only the last response a block for reasoning.
REASONING = CHATML.replace(
    "{{ m.c", "{{ '[]' if loop.last and m.role == 'assistant' else '' }}{{ m.c"
)
# Like DeepSeek-R1's, this template opens a block for reasoning only in prompts.
OPENING = CHATML.replace("assistant\n{%", "assistant\n[{%")
# Like Mistral's, this template shows the system prompt only in the last message.
MOVING = (
    "{% for m in messages %}{% if m.role == 'user' %}[{{ 'S:' if loop.last else '' }}"
    "{{ m.content }}]{% else %} {{ m.content }}<eos>{% endif %}{% endfor %}"
)
TOOLS = [{"type": "function", "function": {"name": "weather"}}]


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (CHATML, ["Aé<end>😀 b<end>"]),
        (None, [" Aé<eos> 😀 b<eos>"]),
        (REASONING, ["[]Aé<end>", "[]😀 b<end>"]),
        (OPENING, ["Aé<end>", "😀 b<end>"]),
        (MOVING, [" Aé<eos>", " 😀 b<eos>"]),
        (CHATML.replace("<end>", ""), ["Aé<eos>", "😀 b<eos>"]),
    ],
)
def test_responses_are_labelled_and_follow_the_prompts_of_generation(tmp_path, template, expected):
    tokenizer, messages = byte_tokenizer(template), chat("Aé", "Aé", "and?", "😀 b", "thanks")
    examples, notes = tokenize_file(write(tmp_path, {"messages": messages}), tokenizer, 200)
    assert [trained(tokenizer, each) for each in examples] == expected
    assert ["after the last response" in note for note in notes] == [True]
    for example, position in ((examples[0], 1), (examples[-1], 3)):
        prompt = render_prompt(tokenizer, messages[:position])
        assert example["input_ids"][: len(prompt)].tolist() == prompt
        assert example["labels"][len(prompt) - 1] == IGNORED != example["labels"][len(prompt)]
        assert example["labels"][-1] in end_token_ids(tokenizer)
    assert tokenizer.chat_template == (template or PLAIN_TEMPLATE)


def test_a_response_is_not_mistaken_for_a_part_of_the_end_token(tmp_path):
    tokenizer = byte_tokenizer(OPENING)
    [example], _ = tokenize_file(write(tmp_path, chat("q", "end")), tokenizer, 200)
    assert tokenizer.decode(example["input_ids"]).endswith("assistant\n[end<end>")


def test_a_template_that_drops_the_text_is_refused(tmp_path):
    tokenizer = byte_tokenizer(CHATML.replace("m.content", "m.text"))
    with pytest.raises(JobError, match="leaves out the text"):
        tokenize_file(write(tmp_path, chat("Why?", "Because.")), tokenizer, 200)


@pytest.mark.parametrize("role", ["system", "tool"])
def test_a_message_that_the_template_leaves_out_is_refused(tmp_path, role):
    messages = [{"role": role, "content": 'Say "no".'}, *chat("q", "a")]
    tokenizer = byte_tokenizer(CHATML.replace("in messages", f"in messages if m.role != '{role}'"))
    with pytest.raises(JobError, match=f"Record 1: .* leaves out message 1, .* `{role}`"):
        tokenize_file(write(tmp_path, messages), tokenizer, 200)
    with pytest.raises(JobError, match="leaves out message 1"):
        render_prompt(tokenizer, messages[:2])
    escaping = byte_tokenizer(CHATML.replace("m.content", "m.content | tojson"))
    assert render_prompt(escaping, messages[:2])


def test_a_tokenizer_without_offsets_labels_the_same_text(tmp_path):
    tokenizer = transformers.ByT5Tokenizer()
    [example], _ = tokenize_file(write(tmp_path, chat("q", "é", "r", "b")), tokenizer, 200)
    assert trained(tokenizer, example) == " é</s> b</s>"


def test_responses_in_a_prompt_or_with_a_weight_of_zero_are_not_trained_on(tmp_path):
    tokenizer, weighted = byte_tokenizer(), chat("q", "a", "r", "b")
    weighted[1]["weight"] = 0
    path = write(tmp_path, weighted, {"prompt": chat("q", "a", "r"), "completion": "b"})
    assert [trained(tokenizer, e) for e in tokenize_file(path, tokenizer, 200)[0]] == ["b<end>"] * 2


def test_truncated_and_skipped_examples_are_reported(tmp_path):
    path = write(tmp_path, chat("q", "a"), chat("q", "a" * 50), chat("q" * 50, "a"))
    examples, notes = tokenize_file(path, byte_tokenizer(), 30)
    assert [len(each["input_ids"]) for each in examples] == [22, 30]
    assert notes == [
        f"{path}: Truncated 1 of 2 examples to 30 tokens: line 2.",
        f"{path}: Skipped because no response starts within 30 tokens: line 3.",
    ]
    with pytest.raises(JobError, match="No response starts within the first 5 tokens"):
        tokenize_file(path, byte_tokenizer(), 5)


def test_every_token_of_a_long_text_is_predicted_once(tmp_path):
    tokenizer, path = byte_tokenizer(None), tmp_path / "book.txt"
    path.write_bytes(b"first line\r\nsecond line\r\n")
    examples, _ = tokenize_file(path, tokenizer, 8)
    assert max(len(each["input_ids"]) for each in examples) == 8
    predicted = [token for each in examples for token in each["labels"][1:]]
    assert tokenizer.decode(predicted) == "irst line\nsecond line<eos>"
    assert tokenizer.chat_template is None


def test_the_validation_split_keeps_the_turns_of_a_conversation_together(tmp_path):
    tokenizer = byte_tokenizer(REASONING)
    path = write(tmp_path, *(chat("q", f"{n}", "r", f"{n}") for n in range(40)))
    for validation, size in ((None, 2), (0.25, 10), (0.001, 1), (0.999, 39)):
        data = load_examples(path, tokenizer, 200, validation)
        train, held = ({trained(tokenizer, e) for e in s} for s in (data.train, data.validation))
        assert (len(train), len(held), train & held) == (40 - size, size, set())
    data = load_examples(path, tokenizer, 200, write(tmp_path, chat("x", "y"), name="v.jsonl"))
    assert (len(data.train), len(data.validation), data.notes) == (80, 1, ())
    data = load_examples(path, tokenizer, 200, 0.0)
    assert len(data.train) == 80
    assert "Nothing is held out" in data.notes[0]


def test_a_validation_file_within_the_training_data_is_refused(tmp_path):
    records = [chat(f"q{n}", f"{n}") for n in range(12)]
    path, tokenizer = write(tmp_path, *records), byte_tokenizer()
    part = write(tmp_path, *records[:3], name="v.jsonl")
    with pytest.raises(JobError, match="trained on every validation record"):
        load_examples(path, tokenizer, 200, part)
    assert len(load_examples(path, tokenizer, 200, 0.25).validation) == 3
    assert "12 of 12 validation records" in load_examples(path, tokenizer, 200, path).notes[0]


def test_tool_calls_are_trained_on_or_refused(tmp_path):
    messages = [*chat("q"), {"role": "assistant", "content": None, "tool_calls": [CALL]}]
    path, tokenizer = write(tmp_path, {"messages": messages}), byte_tokenizer(WITH_TOOLS)
    assert trained(tokenizer, tokenize_file(path, tokenizer, 200)[0][0]) == "Oslo<end>"
    assert "weather" in tokenizer.decode(render_prompt(tokenizer, chat("q"), TOOLS))
    with pytest.raises(JobError, match=r"Line 1: .* does not support tools"):
        tokenize_file(path, byte_tokenizer(), 200)
    with pytest.raises(JobError, match="does not support tools"):
        render_prompt(byte_tokenizer(), chat("q"), TOOLS)


def test_the_refusal_of_a_template_names_the_line(tmp_path):
    template = "{{ raise_exception('Too long') if messages | length > 2 else '' }}" + CHATML
    path = write(tmp_path, chat("q", "a"), chat("q", "a", "r", "b"))
    with pytest.raises(JobError, match=r"Line 2: .* refuses the conversation .*Too long"):
        tokenize_file(path, byte_tokenizer(template), 200)


def test_special_tokens_in_messages_are_reported(tmp_path):
    _, [note] = tokenize_file(write(tmp_path, chat("q<eos>", "a")), byte_tokenizer(), 200)
    assert "special tokens" in note


def test_a_models_own_code_runs_only_if_it_is_trusted(tmp_path):
    config = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "own.py").write_text("raise SystemExit('The code has run.')")
    with pytest.raises(JobError, match="--trust-remote-code"):
        load_config(tmp_path)


def test_a_served_tokenizer_does_not_take_a_chat_message_as_consent(tmp_path, monkeypatch):
    config = {"tokenizer_class": "Own", "auto_map": {"AutoTokenizer": ["own.Own", None]}}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
    (tmp_path / "own.py").write_text("raise AssertionError('The code has run.')")
    monkeypatch.setattr("builtins.input", lambda prompt: "yes")
    with pytest.raises(JobError, match="its own Python code"):
        huggingface.load_tokenizer(str(tmp_path), ".")


def test_a_missing_folder_or_tokenizer_is_named(tmp_path):
    with pytest.raises(JobError, match="neither a folder nor"):
        load_config(tmp_path / "missing")
    transformers.GPT2Config().save_pretrained(tmp_path)
    with pytest.raises(JobError, match="has no tokenizer files"):
        load_tokenizer(tmp_path)


def test_a_gated_model_asks_for_a_token():
    from huggingface_hub.errors import GatedRepoError

    gated = GatedRepoError.__new__(GatedRepoError)  # Its constructor needs an HTTP response.
    with pytest.raises(JobError, match=r"a/b is gated.*HF_TOKEN"), pretrained_errors("a/b"):
        raise OSError("You are trying to access a gated repo.") from gated


def test_evaluation_refuses_a_huge_conversation_in_every_data_version(tmp_path, monkeypatch):
    monkeypatch.setattr(chats, "MAX_CONVERSATION_CHARS", 100)
    path = write(tmp_path, chat("q", "a"), chat("q", "a" * 200))
    with pytest.raises(JobError, match=r"Line 2: The record has 2\d\d characters"):
        tokenize_file(path, byte_tokenizer(), 30, ChatOptions(data_version=1))
