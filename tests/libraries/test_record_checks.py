"""Every objective reads its records with the same checks."""

from __future__ import annotations

import json

import pytest

from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError
from coterie.llm.post_training.pairs import load_pairs
from coterie.llm.post_training.prompts import load_prompts
from coterie.llm.training_data.chats import read_chats
from tests.support.llm.chats import CHATML, byte_tokenizer, trained, write
from tests.support.refusals import refusal

ASKED = [{"role": "user", "content": "Q"}]
RESPONSES = {
    "sft": {"completion": "A"},
    "dpo": {"chosen": "A", "rejected": "B"},
    "grpo": {"answer": "A"},
}
SECTIONS = {"sft": {}, "dpo": {"dpo": {}}, "grpo": {"grpo": {"rewards": ["exact"]}}}
every_objective = pytest.mark.parametrize("objective", RESPONSES)


def spec_of(objective, **keys):
    keys = SECTIONS[objective] | {"validation": 0} | keys
    return LanguageModelSpec(model="base", train="chats.jsonl", data_version=4, **keys)


@pytest.fixture
def notes(tmp_path):
    def read(objective, *changes, template=CHATML, has_vision=False, max_length=999, **keys):
        path = write(tmp_path, *({"prompt": "Q", **RESPONSES[objective], **c} for c in changes))
        given = spec_of(objective, **keys), tmp_path, byte_tokenizer(template), max_length, ()
        if objective == "sft":
            return " ".join(read_chats(path, given[0].chat_options)[1])
        load = load_pairs if objective == "dpo" else load_prompts
        return " ".join(load(*given, has_vision).notes)

    return read


@every_objective
def test_a_field_is_reported_unless_an_option_names_it(notes, objective):
    meta = {"meta": {"rating": 5, "id": 1, "day": 2}}
    found = notes(objective, meta, keep=["meta.rating>4"], ignore=["meta.day", "topic"])
    assert "not used for training: meta.id." in found
    assert "--ignore names fields that no record has: topic." in found


@every_objective
def test_one_error_lists_all_bad_records(notes, objective):
    with pytest.raises(JobError, match=r"Line 2: .*more bad records: line 4"):
        notes(objective, {}, {"prompt": {"a": 1}}, {}, {"prompt": {"a": 1}})
    with pytest.raises(JobError, match=r"1,00\d messages"):
        notes(objective, {"prompt": ASKED * 1001})


@pytest.mark.parametrize("objective", ["dpo", "grpo"])
def test_images_are_refused_or_reported(notes, objective):
    image = {"image": "a.png"}
    in_message = {"prompt": [{"role": "user", "content": [{"type": "image", **image}]}]}
    for record in (image, in_message):
        with pytest.raises(JobError, match=refusal("post-training/images")):
            notes(objective, record, has_vision=True)
    assert "image" not in notes(objective, image, has_vision=True, ignore=["image"])
    assert ": image." in notes(objective, image)


@pytest.mark.parametrize("objective", ["dpo", "grpo"])
def test_what_the_model_does_not_get_as_written_is_reported(notes, objective):
    named = {"prompt": [{**ASKED[0], "content": "Q<end>", "speaker": "Ann"}]}
    found = notes(objective, named)
    assert "special tokens" in found
    assert "leaves out these fields: messages.speaker." in found
    assert "speaker" not in notes(objective, named, ignore=["messages.speaker"])
    with pytest.raises(JobError, match="selects whole records"):
        notes(objective, named, keep=["messages.speaker=Ann"])


def test_a_validation_file_keeps_the_conditions_that_it_has_fields_for(notes, tmp_path):
    held_out = ({"prompt": "V", "answer": "A", "stars": n} for n in (1, 5))
    write(tmp_path, *held_out, name="held-out.jsonl")
    keys = {"keep": ["stars>3", "year>3"], "validation": "held-out.jsonl"}
    assert "excludes (1 in all): line 1" in notes("grpo", {"stars": 5, "year": 5}, **keys)


def test_a_table_in_a_code_block_has_no_extra_prompt(tmp_path):
    (tmp_path / "a.csv").write_text("```csv\nprompt,answer\nQ,A\nR,B\n```\n")
    spec = spec_of("grpo").model_copy(update={"train": "a.csv"})
    prompts = load_prompts(spec, tmp_path, byte_tokenizer(), 999).train
    assert [each.text for each in prompts] == ["Q", "R"]


def test_a_second_answer_is_reported(notes):
    assert "not used for training: output." in notes("grpo", {"output": "B"})


@pytest.mark.parametrize("role", ["response", "text"])
def test_a_pair_has_no_single_response(notes, role):
    said = notes("dpo", {"reply": "C"}, columns={role: "reply"})
    assert "which a pair does not have" in said
    assert "not used for training: reply." in said


def test_the_length_limit_does_not_silently_shorten_responses(notes):
    assert "--max-new-tokens" not in notes("grpo", {})
    assert "Raise it to 276" in notes("grpo", {}, max_length=100)


def test_thinking_that_stays_on_is_reported(notes):
    closed = "{{ '<think></think>' if add_generation_prompt and enable_thinking is false }}"
    template = CHATML.replace("m.content", "'<think></think>' * (m.role != 'user') + m.content")
    template += closed
    assert "enable_thinking=false" in notes("grpo", {}, template=template)
    for is_on in (False, True):
        options = {"enable_thinking": is_on}
        assert "think" not in notes("grpo", {}, template=template, template_options=options)


def typed(role, weight, **parts):
    content = [{"type": kind, "value": value} for kind, value in parts.items()]
    return {"role": role, "content": content, "loss_weight": weight}


def test_the_typed_values_of_llama_factory_are_read(tmp_path):
    ask, call = typed("user", 0.0, text="Q"), {"name": "add", "arguments": {"a": 1}}
    calling = typed("assistant", 1.0, reasoning="Hm.", tool_call=json.dumps(call))
    messages = [ask, typed("assistant", 0.0, text="Old"), ask, calling]
    [chat], notes = read_chats(write(tmp_path, {"messages": messages}))
    assert (chat.responses, chat.messages[0], notes) == ([3], ASKED[0], [])
    assert chat.messages[3]["reasoning_content"] == "Hm."
    assert chat.messages[3]["tool_calls"][0]["function"] == call
    with pytest.raises(JobError, match=r"weight 0\.5"):
        read_chats(write(tmp_path, {"messages": [ask, typed("assistant", 0.5, text="A")]}))
    sides = {f"{n}_messages": [ask, typed("assistant", 1.0, text=n)] for n in RESPONSES["dpo"]}
    write(tmp_path, sides)
    [pair] = load_pairs(spec_of("dpo"), tmp_path, tokenizer := byte_tokenizer(), 64, ()).train
    assert [trained(tokenizer, each) for [each] in pair] == ["chosen<end>", "rejected<end>"]
