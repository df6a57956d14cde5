"""A system prompt is an option of every chat template."""

from __future__ import annotations

import pytest

from coterie.config.chat_options import SYSTEM_PROMPT
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError
from coterie.llm.chat.chat_template import ChatTemplate
from coterie.llm.chat.markers import Markers
from coterie.llm.chat.template_options import (
    bind_options,
    bound_system_prompt,
    check_options,
    switches,
    with_other_template,
)
from coterie.llm.post_training.pairs import load_pairs
from coterie.llm.post_training.prompts import load_prompts
from coterie.llm.responses.chat_format import ChatFormat
from coterie.llm.responses.find_markup import find_markup
from coterie.llm.training_data.chat_examples import load_examples
from tests.support.llm import responses
from tests.support.llm.chats import CHATML, write
from tests.support.llm.prompts import ASK, PARTS, make_tokenizer

TEXT = 'Write "<think>" {{ 1 }} %}\n\\n 用中文 😀'
OPTIONS = {SYSTEM_PROMPT: TEXT}
SYSTEM = {"role": "system", "content": TEXT}


def prompt(tokenizer, *messages, **variables):
    return ChatTemplate(tokenizer, variables).prompt([*messages, ASK], None)


def spec_of(path, **keys):
    return LanguageModelSpec(model="base", train=path.name, validation=0, data_version=4, **keys)


@pytest.mark.parametrize("source", [CHATML, PARTS, None], ids=["text", "parts", "no template"])
def test_it_equals_a_system_message_and_yields_to_one(source):
    tokenizer = make_tokenizer(source)
    own = SYSTEM | {"content": "Own."}
    plain, expected, with_own = (prompt(tokenizer, *first) for first in ([], [SYSTEM], [own]))
    check_options(tokenizer, OPTIONS)
    assert prompt(tokenizer, **OPTIONS) == expected
    bind_options(tokenizer, {SYSTEM_PROMPT: "An earlier stage's."})
    bind_options(tokenizer, OPTIONS)
    assert (prompt(tokenizer), prompt(tokenizer, own)) == (expected, with_own)
    assert bound_system_prompt(tokenizer) == TEXT
    assert prompt(with_other_template(tokenizer, PARTS)) == prompt(make_tokenizer(PARTS), SYSTEM)
    assert all(SYSTEM_PROMPT not in each for each in switches(ChatTemplate(tokenizer)))
    bind_options(tokenizer, {SYSTEM_PROMPT: ""})
    assert prompt(tokenizer) == plain


def test_every_objective_trains_with_it(tmp_path):
    path = write(tmp_path, {"prompt": "q", "chosen": "a", "rejected": "b"})
    keys = {"template_options": OPTIONS}
    tokenizer = make_tokenizer(None)
    [pair] = load_pairs(spec_of(path, dpo={}, **keys), tmp_path, tokenizer, 200, ()).train
    path = write(tmp_path, {"prompt": "q", "response": "a"})
    spec = spec_of(path, grpo={"rewards": ["exact"]}, **keys)
    [asked] = load_prompts(spec, tmp_path, make_tokenizer(None), 200).train
    [example] = load_examples(path, make_tokenizer(None), 200, 0.0, **keys).train
    for tokens in pair.chosen[0]["input_ids"], asked.tokens, example["input_ids"]:
        assert tokenizer.decode(tokens).startswith(f"System: {TEXT}\n\nUser: q")
    with pytest.raises(JobError, match="needs conversations"):
        load_examples(write(tmp_path, {"text": "Some text."}), tokenizer, 200, 0.0, **keys)


@pytest.mark.parametrize("action", ["{{ raise_exception('No') }}", "{% continue %}"])
def test_a_template_without_system_messages_refuses_it(action):
    check = f"{{% if m.role == 'system' %}}{action}{{% endif %}}<start>"
    with pytest.raises(JobError, match="no place for a system prompt"):
        check_options(make_tokenizer(CHATML.replace("<start>", check, 1)), OPTIONS)


@pytest.mark.parametrize("head", [responses.LISTING, ""], ids=["listed tools", "unlisted tools"])
def test_tags_in_it_do_not_change_how_responses_are_read(head):
    source = responses.template(responses.FORMATS["tags"], head)
    plain, bound = (responses.make_tokenizer(source, ["<think>", "</think>"]) for _ in range(2))
    text = "Reason in <think></think>, then write <call>. <think>"
    bind_options(bound, {SYSTEM_PROMPT: text})
    assert find_markup(ChatTemplate(bound)) == find_markup(ChatTemplate(plain))
    assert Markers.of(bound) == Markers.of(plain)
    assert text in bound.decode(ChatFormat(bound, ()).request([ASK], responses.TOOLS).prompt)
