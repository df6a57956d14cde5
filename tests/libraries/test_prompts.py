"""Examples start with the tokens that a server sends, and end with a token that stops it.

Each template here is a small imitation of one behaviour of real ones.
"""

from __future__ import annotations

import json
from datetime import date

import pytest

from coterie.config.chat_options import ChatOptions
from coterie.errors import JobError
from coterie.llm.chat.chat_prompt import render_prompt
from coterie.llm.chat.chat_template import end_token_ids, render_text
from coterie.llm.chat.template_options import bind_options, check_options
from coterie.llm.training_data.chat_examples import IGNORED, load_examples
from tests.support.llm.chats import CHATML, tokenizers, transformers, write
from tests.support.llm.prompts import (
    ASK,
    CALLS,
    DATED,
    PARTS,
    REASON,
    RESULT,
    THINKS,
    THOUGHT,
    make_tokenizer,
    says,
    template,
)

ANSWERS = template(THOUGHT, "{{ '<think>\n' if deep else '<think>\n\n</think>' }}")
ALWAYS_THINKS = template(THOUGHT, "{{ '<think>\n' }}")
STRIPS = template("{{ m.content.split('</think>')[-1] }}", "{{ '<think>\n' }}")
CLOSES_APART = template(
    f"{{% if {REASON} %}}<think> {{{{ {REASON} }}}}{{% else %}}<think>{{% endif %}}</think>"
    "{{ m.content }}" + CALLS,
    "<think> ",
)
CALLS_FIRST = template(
    f"{{% if m.tool_calls and {REASON} %}}<think>{{{{ {REASON} }}}}</think>{{% endif %}}"
    + CALLS
    + "{{ m.content }}",
    "{{ '' if enable_thinking else '<think></think>' }}",
    "{{ '<wait>' if m.tool_calls else '<end>' }}",
)
NEXT_ROLE = (
    "{% for m in messages %}{{ '<start>' if m.role == 'assistant' else '<' ~ m.role ~ '>' }}"
    "{{ m.content }}" + CALLS + "{% endfor %}{{ '<start>' if add_generation_prompt else '' }}"
)
CHANNELS = (
    "{% for m in messages if m.role == 'tool' and not messages[1].tool_calls %}"
    "{{ raise_exception('No call') }}{% endfor %}"
) + template(
    f"{{% if {REASON} and loop.last %}}{{{{ {REASON} }}}}<end><start>{{% endif %}}"
    "{{ m.content }}"
    "{{ '(' ~ m.tool_calls[0].function.arguments.x ~ ')' if m.tool_calls else '' }}",
    end="{{ '<call>' if m.tool_calls else '<done>' if loop.last else '<end>' }}",
)
JOINS = template(
    "{% for c in m.tool_calls %}{{ '!' + c.function.arguments }}{% endfor %}{{ m.content }}"
)


PLAIN = [ASK, says("A"), ASK, says("B")]
REASONED = [ASK, says("A", "why"), ASK, says("B")]
INLINE = [ASK, says("<think>\nwhy\n</think>A")]
AGENT = [ASK, says("", "why", "1"), RESULT, says("A", "so")]
SILENT_CALL = [ASK, says("", calls="1"), RESULT, says("A")]


def load(folder, tokenizer, messages, stops=(), **keys):
    ids = tokenizer.convert_tokens_to_ids([*stops])
    return load_examples(write(folder, messages), tokenizer, 500, 0.0, stop_ids=ids, **keys)


def served_responses(tokenizer, data, messages, stops=()) -> list[str]:
    """Return what is trained after each served prompt, up to where a server would stop."""
    after = {}
    for example in data.train:
        ids, is_label = example["input_ids"].tolist(), [*(example["labels"] != IGNORED), False]
        for n in range(1, len(ids)):
            if is_label[n] and not is_label[n - 1]:
                after[tuple(ids[:n])] = ids[n : is_label.index(False, n)]
    positions = [n for n, each in enumerate(messages) if each["role"] == "assistant"]
    found = [after.pop(tuple(render_prompt(tokenizer, messages[:n]))) for n in positions]
    stop_ids = {*end_token_ids(tokenizer), *tokenizer.convert_tokens_to_ids([*stops])}
    assert not after
    assert all(ids[-1] in stop_ids and stop_ids.isdisjoint(ids[:-1]) for ids in found)
    return [*map(tokenizer.decode, found)]


@pytest.mark.parametrize(
    ("source", "messages", "chosen", "expected"),
    [
        (THINKS, PLAIN, {"enable_thinking": False}, ["A<end>", "B<end>"]),
        (THINKS, REASONED, {}, ["why\n</think>A<end>", "\n</think>B<end>"]),
        (THINKS, INLINE, {}, ["why\n</think>A<end>"]),
        (THINKS, AGENT, {}, ["why\n</think>(1)<end>", "so\n</think>A<end>"]),
        (ANSWERS, PLAIN, {}, ["A<end>", "B<end>"]),
        (ANSWERS, REASONED, {"deep": True}, ["why\n</think>A<end>", "\n</think>B<end>"]),
        (ALWAYS_THINKS, PLAIN, {}, ["\n</think>A<end>", "\n</think>B<end>"]),
        (STRIPS, REASONED, {}, ["why\n</think>\n\nA<end>", "\n</think>\n\nB<end>"]),
        (STRIPS, INLINE, {}, ["why\n</think>A<end>"]),
        (CLOSES_APART, SILENT_CALL, {}, ["</think>(1)<end>", "</think>A<end>"]),
        (CALLS_FIRST, [ASK, says("A", calls="12")], {}, ["(1)(2)A<wait>"]),
        (CALLS_FIRST, SILENT_CALL, {}, ["(1)<wait>", "A<end>"]),
        (CALLS_FIRST, [ASK, says("A", "A")], {"enable_thinking": True}, ["<think>A</think>A<end>"]),
        (NEXT_ROLE, SILENT_CALL, {}, ["(1)<tool>", "A<user>"]),
        (NEXT_ROLE, PLAIN, {}, ["A<user>", "B<user>"]),
        (CHANNELS, AGENT, {}, ["why<end><start>(1)<call>", "so<end><start>A<done>"]),
        (CHATML.replace("<end>", "<end><eos>"), PLAIN, {}, ["A<end>", "B<end>"]),
        (CHATML, [ASK, says("\nA"), ASK, says("B")], {}, ["\nA<end>", "B<end>"]),
        (PARTS, PLAIN, {}, ["A<end>", "B<end>"]),
        (JOINS, SILENT_CALL, {}, ['!{"x": "1"}<end>', "A<end>"]),
    ],
    ids=lambda value: "",
)
def test_each_response_follows_its_served_prompt(tmp_path, source, messages, chosen, expected):
    tokenizer, stops = make_tokenizer(source), ["<user>", "<tool>", "<call>", "<wait>"]
    data = load(tmp_path, tokenizer, messages, stops)
    assert served_responses(tokenizer, data, messages, stops) == expected
    assert (data.template_options, bool(data.choice)) == (chosen, bool(chosen))
    assert not any("reasoning" in note for note in data.notes)


def test_a_next_role_that_does_not_stop_the_server_does_not_end_a_response(tmp_path):
    tokenizer = make_tokenizer(NEXT_ROLE)
    assert served_responses(tokenizer, load(tmp_path, tokenizer, PLAIN), PLAIN) == [
        "A<eos>",
        "B<eos>",
    ]


def test_a_token_that_also_ends_the_reasoning_does_not_stop_the_server(tmp_path):
    tokenizer = make_tokenizer(CHANNELS.replace("'<done>'", "'<end><done>'"))
    messages = [ASK, says("A", "why")]
    found = served_responses(tokenizer, load(tmp_path, tokenizer, messages), messages)
    assert found == ["why<end><start>A<end><done>"]


def test_a_response_gets_no_space_that_the_tokenizer_adds_to_texts(tmp_path):
    pieces = ["▁", "▁A", "\n", *"Aq:userinta"]
    model = tokenizers.models.BPE({p: n for n, p in enumerate(pieces)}, [("▁", "A")])
    backend = tokenizers.Tokenizer(model)
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(prepend_scheme="first")
    backend.decoder = tokenizers.decoders.Metaspace(prepend_scheme="first")
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>")
    tokenizer.chat_template = template(" {{ m.content }}", " ").replace("<start>", "")
    [example] = load(tmp_path, tokenizer, PLAIN[:2]).train
    assert tokenizer.convert_ids_to_tokens(example["input_ids"][-4:]) == [":", "▁", "A", "<end>"]


@pytest.mark.parametrize(
    ("source", "options", "messages"),
    [
        (THINKS, {"enable_thinking": False}, REASONED[:2]),
        (
            THINKS.replace("m.content }}{% for", "m.content.split('</think>')[-1] }}{% for"),
            {"enable_thinking": False},
            INLINE,
        ),
    ],
    ids=["field", "text"],
)
def test_reasoning_that_is_not_trained_on_is_reported(tmp_path, source, options, messages):
    tokenizer = make_tokenizer(source)
    data = load(tmp_path, tokenizer, messages, template_options=options)
    assert served_responses(tokenizer, data, messages) == ["A<end>"]
    [note] = [note for note in data.notes if "The reasoning" in note]
    assert "is not trained on" in note
    assert note.endswith("record 1.")


@pytest.mark.parametrize(
    ("source", "calls", "error"),
    [(CHANNELS, "12", "writes only one"), (STRIPS, "1", "support tools")],
)
def test_calls_that_the_template_leaves_out_are_refused(tmp_path, source, calls, error):
    with pytest.raises(JobError, match=f"Record 1: .*{error}"):
        load(tmp_path, make_tokenizer(source), [ASK, says("A", calls=calls)], ["<call>"])


@pytest.mark.parametrize(
    ("source", "expected"),
    [(THINKS, "<think>\n\n</think>A<end>"), (STRIPS, "<think>\nA<end>"), (NEXT_ROLE, "A<eos>")],
    ids=["merged", "open", "ending"],
)
def test_stored_runs_keep_their_examples(tmp_path, source, expected):
    tokenizer, options = (
        make_tokenizer(source),
        ChatOptions(data_version=2, has_former_prompts=True),
    )
    data = load(tmp_path, tokenizer, PLAIN[:2], ["<user>"], options=options)
    assert tokenizer.decode(data.train[0]["input_ids"]).endswith(expected)
    ids = data.train[0]["input_ids"].tolist()
    assert tokenizer(tokenizer.decode(ids))["input_ids"] == ids
    assert tokenizer.chat_template == source
    assert any("`task.data_version` to 5" in note for note in data.notes)


def test_ordinary_templates_give_the_examples_of_earlier_releases(tmp_path):
    former = ChatOptions(data_version=2, has_former_prompts=True)
    old, new = (
        load(tmp_path, make_tokenizer(CHATML), PLAIN, options=o) for o in (former, ChatOptions())
    )
    assert (str(old.train), old.notes) == (str(new.train), new.notes)


def test_examples_have_the_date_of_their_run_and_prompts_have_the_current_one(tmp_path):
    for day in (date(2020, 2, 3), date(2021, 4, 5)):
        tokenizer = make_tokenizer(DATED)
        data = load(tmp_path, tokenizer, PLAIN, options=ChatOptions(template_date=day))
        assert tokenizer.decode(data.train[0]["input_ids"]).startswith(f"{day:%d %b %Y}<start>")
        assert str(day.year) not in render_text(tokenizer, [ASK], None, is_prompt=True)


EFFORT = (
    "{{ raise_exception('Use low or high') if level not in ('low', 'high') and level is defined }}"
    "{{ level | default('low') }}{{ 'deep' if mode == 'deep' or mode == 'flat' and false }}"
    "{% set content = 1 %}" + THINKS
)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"enable_thinking": True, "level": "low", "mode": "flat"}, None),  # the defaults
        ({"enable_thinkng": False}, "no option `enable_thinkng`. Did you mean `enable_thinking`"),
        ({"enable_thinking": "flase"}, "no effect .* true or false"),
        ({"level": "max"}, "refuses the option level=max .*Use low or high"),
        ({"mode": "wide"}, "no effect"),
        ({"content": True}, "no effect"),
        ({"add_generation_prompt": False}, "no option"),
    ],
)
def test_an_option_without_an_effect_is_refused(options, error):
    if error is None:
        check_options(make_tokenizer(EFFORT), options)
        return
    with pytest.raises(JobError, match=error):
        check_options(make_tokenizer(EFFORT), options)


@pytest.mark.parametrize("value", [False, 3, 1e-5, "é😀\"'\\\n%}{{ 1 }}", ["a", "b"]])
@pytest.mark.parametrize("start", ["", "\n", "  {% if true %}{% endif %}"])
def test_a_bound_option_is_a_default_that_changes_nothing_else(value, start):
    source = start + "{% macro show() %}{{ x | tojson }}{% endmacro %}{{ show() }}" + CHATML
    plain, bound = make_tokenizer(source), make_tokenizer({"default": source})
    bind_options(bound, {"x": "replaced"})
    bind_options(bound, {"x": value})
    expected = plain.apply_chat_template([ASK], tokenize=False, x=value)
    assert json.dumps(value, ensure_ascii=False) in expected
    assert bound.apply_chat_template([ASK], tokenize=False) == expected
    assert bound.apply_chat_template([ASK], x=7) == plain.apply_chat_template([ASK], x=7)
