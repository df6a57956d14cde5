"""Responses are parsed into the same events, however they are divided into pieces."""

import json
import random
from dataclasses import replace

import pytest

from coterie.llm.generation.request import Output
from coterie.llm.responses.events import CallArguments, CallEnd, CallStart, Text, collect
from coterie.llm.responses.markup import THINK, ArgumentTags, CallFormat, Markup, Thought
from coterie.llm.responses.parser import ResponseParser, merged
from coterie.llm.responses.reader import ResponseReader

TYPES = {
    "text": {"type": "string"},
    "line": {"type": "integer"},
    "note": {"anyOf": [{"$ref": "#/$defs/Note"}, {"type": "null"}]},
    "more": {"type": "object"},
    "count": {"type": ["integer", "null"]},
}
SCHEMA = {"properties": TYPES, "$defs": {"Note": {"type": "string"}}}
TOOLS = [{"function": {"name": name, "parameters": SCHEMA}} for name in ("put", "put_all")]
ARGUMENTS = {"text": "    é\n", "line": 3}
JSON = json.dumps(ARGUMENTS, ensure_ascii=False)
OBJECT = f'{{"name": "put", "arguments": {JSON}}}'


def markup(*calls, **more):
    return Markup(THINK, CallFormat(*calls, **more))


IN_TAGS = markup("json", '<call>\n{"name": "', '", "arguments": ', "}\n</call>")
UNMARKED = markup("json", '{"name": "', '", "parameters": ', "}")
LISTED = markup("json", '[CALLS] [{"name": "', '", "arguments": ', ', "id": "call00001"}]')
NAME_FIRST = markup("json", "[CALLS]", "[ID]call00001[ARGS]", "", "[CALLS]")
PYTHON = markup("python", "<call>[", "", "]</call>", ", ")
BARE = markup("bare", "<call>call:", "", "</call>", quote="<q>")
XML_TAGS = ArgumentTags("<parameter=", ">\n", ">\n", "\n</parameter>\n")
XML = markup("tags", "<call>\n<function=", ">\n", "</function>\n</call>", tags=XML_TAGS)
PAIR_TAGS = ArgumentTags("<k>", "</k><v>", "</k><v>", "</v>")
PAIRS = markup("tags", "<call>", "", "</call>", tags=PAIR_TAGS)
CHANNELS = Markup(
    Thought("<channel>analysis<message>", "<end><start>assistant"),
    CallFormat("json", " to=functions.", "<channel>commentary json<message>", ""),
    "<channel>final<message>",
)


def xml(**values):
    tags = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in values.items())
    return f"<call>\n<function=put>\n{tags}</function>\n</call>"


CALLS = [
    (IN_TAGS, f"<call>\n{OBJECT}\n</call>"),
    (IN_TAGS, f'<call>{{"arguments":{JSON},"name":"put"}}</call>'),
    (IN_TAGS, f"<call>[{OBJECT}]</call>"),
    (UNMARKED, OBJECT.replace("arguments", "parameters")),
    (LISTED, f'[CALLS] [{OBJECT[:-1]}, "id": "a1b2c3d4e"}}]'),
    (NAME_FIRST, f"[CALLS]put[ID]a1b2c3d4e[ARGS]{JSON}"),
    (PYTHON, "<call>[put(text='    \\xe9\\n', line=3)]</call>"),
    (BARE, "<call>call:put{text:<q>    é\n<q>,line:3}</call>"),
    (XML, xml(**ARGUMENTS)),
    (PAIRS, "<call>put<k>text</k><v>    é\n</v>\n<k>line</k><v>3</v></call>"),
    (CHANNELS, f" to=functions.put<channel>commentary json<message>{JSON}"),
    (CHANNELS, f"<channel>commentary to=functions.put <constrain>json<message>{JSON}"),
]


def events_of(markup, *pieces, is_cut_off=False, **options):
    parser = ResponseParser(markup, TOOLS, **options)
    return merged(
        [*(e for piece in pieces for e in parser.feed(piece)), *parser.finish(is_cut_off)]
    )


def parse(markup, text, **options):
    reasoning, answer, calls = collect(events_of(markup, text, **options))
    return reasoning, answer, [(name, json.loads(arguments)) for name, arguments in calls]


def thought(markup, text):
    return markup.thought.opening + text + markup.thought.closing


@pytest.mark.parametrize(("markup", "call"), CALLS)
def test_a_call_counts_only_outside_of_thoughts(markup, call):
    assert parse(markup, call) == ("", "", [("put", ARGUMENTS)])
    assert parse(markup, thought(markup, "\nYes.\n") + call) == ("Yes.", "", [("put", ARGUMENTS)])
    draft, answer = f"Try {call} or not.", markup.answer_opening + "Which?"
    assert parse(markup, thought(markup, draft) + answer) == (draft, "Which?", [])
    opened = markup.after(f"Assistant: {markup.thought.opening}")
    assert parse(opened, draft + markup.thought.closing + answer) == (draft, "Which?", [])
    assert parse(opened, draft) == (draft, "", [])


@pytest.mark.parametrize(
    ("markup", "call"), [each for each in CALLS if each[0] not in (UNMARKED, CHANNELS)]
)
def test_a_call_that_ends_an_unclosed_thought_is_returned(markup, call):
    text = f"<think>Maybe {call} No. {call}\n{call}\n"
    assert parse(markup, text) == (f"Maybe {call} No.", "", [("put", ARGUMENTS)] * 2)
    assert events_of(markup, *text) == events_of(markup, text)
    for options in {"is_cut_off": True}, {"recovers_calls": False}:
        assert parse(markup, text, **options) == (text.removeprefix("<think>").strip(), "", [])


def test_a_continued_response_keeps_its_first_space():
    answer = replace(UNMARKED, thought_state="closed", is_prefilled=True)
    assert parse(answer, f" {OBJECT}") == ("", f" {OBJECT}", [])
    assert parse(replace(answer, thought_state="open"), " so.</think>Yes") == (" so.", "Yes", [])


def test_an_empty_tag_leaves_an_argument_unset_unless_it_may_be_a_text():
    assert parse(XML, xml(line="", text="", more=" "))[2] == [("put", {"text": ""})]
    assert parse(PAIRS, "<call>put<k>line</k><v></v></call>")[2] == [("put", {})]
    assert parse(XML, xml(count="", line=1))[2] == [("put", {"count": None, "line": 1})]


def test_a_thought_within_the_text_hides_its_calls_but_a_mention_of_its_tag_does_not():
    call = f"<call>{OBJECT}</call>"
    assert parse(IN_TAGS, text := f"Hm. <think>{call}</think> No.") == ("", text, [])
    assert parse(IN_TAGS, text := f"Hm. <think>{call}", is_cut_off=True) == ("", text, [])
    assert parse(IN_TAGS, f"I fix <think>. {call}") == ("", "I fix <think>.", [("put", ARGUMENTS)])


def test_arguments_escape_only_the_characters_that_need_it():
    call = r'<call>{"name": "put", "arguments": {"größe": "北京🙂\u00e9\n\ud83d"}}</call>'
    assert collect(events_of(IN_TAGS, call)).calls == [("put", r'{"größe": "北京🙂é\n\ud83d"}')]
    assert collect(events_of(XML, xml(größe="北京"))).calls == [("put", '{"größe": "北京"}')]


def test_a_model_may_think_although_its_template_does_not():
    plain = replace(IN_TAGS, thought=None)
    assert parse(plain, f"<think><call>{OBJECT}</call></think>\n\n  No.")[1:] == ("  No.", [])


@pytest.mark.parametrize(("markup", "call"), CALLS)
def test_a_cut_off_call_is_either_whole_or_text(markup, call):
    for end in range(len(call)):
        events = events_of(markup, call[:end], is_cut_off=True)
        _, text, calls = collect(events)
        assert calls == [("put", JSON)] if calls else text == call[:end]
        if CallEnd(is_complete=False) in events:
            with pytest.raises(json.JSONDecodeError):
                json.loads("".join(e.text for e in events if isinstance(e, CallArguments)))


@pytest.mark.parametrize(("markup", "call"), CALLS)
def test_any_division_into_pieces_gives_the_same_events(markup, call):
    rng = random.Random(0)
    parts = [call, call, markup.thought.opening, markup.thought.closing, " a\n", "<", '"', "}"]
    for _ in range(40):
        text = "".join(rng.choices(parts, k=rng.randint(1, 5)))
        gap = rng.randrange(2 * len(text))
        text = text[:gap] + text[gap + rng.randint(1, 9) :]
        cuts = sorted(rng.choices(range(len(text) + 1), k=6))
        pieces = [text[a:b] for a, b in zip([0, *cuts], [*cuts, None], strict=True)]
        whole = events_of(markup, text)
        assert events_of(markup, *pieces) == events_of(markup, *text) == whole
        assert all(isinstance(json.loads(call.arguments), dict) for call in collect(whole).calls)


@pytest.mark.parametrize(
    ("markup", "text"),
    [
        (IN_TAGS, '<call>{"name": "unknown", "arguments": {}}</call>'),
        (IN_TAGS, '<call>{"name": "put", "arguments": {"line": 3,}}</call>'),
        (IN_TAGS, '<call>{"name": "put", "arguments": {"line": NaN}}</call>'),
        (IN_TAGS, '<call>{"name": "put", "arguments": {}, "name": "put_all"}</call>'),
        (IN_TAGS, '<call>{"name": "put", "arguments": {"more": ' + "[" * 2000),
        (IN_TAGS, "<call>[]</call>"),
        (IN_TAGS, "1 < 2 and <cal \n"),
        (UNMARKED, f"Write {OBJECT}"),
        (UNMARKED, '{"name": "put", "age": 3}'),
        (PYTHON, "<call>[put(text=open('file').read())]</call>"),
        (NAME_FIRST, '[CALLS]put[ID]a[ARGS]{"text": "print("}")"}'),
        (PYTHON, "<call>[put('a')]</call>"),
        (PYTHON, "<call>[put(text='print('a')')]</call>"),
        (PYTHON, "<call>[put(text='a'note='b')]</call>"),
        (XML, xml(text="a", line=3).replace("</parameter>\n", "", 1)),
        (XML, xml(text="a", line=3).replace("=line", "=text")),
        (XML, xml().replace("put", "put_some")),
        (CHANNELS, "<channel>analysis to=browser.search<message>{}"),
    ],
)
def test_what_is_not_a_call_stays_text(markup, text):
    assert parse(markup, text) == ("", text, [])


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ({"text": "2024", "note": "2024", "other": "2024"}, {"other": 2024}),
        ({"text": "null", "note": "None"}, {"note": None}),
        ({"line": "many", "more": "{'k': [True]}"}, {"more": {"k": [True]}}),
        ({"text": "\n\t</parameter> and </call>\\n\n\n", "note": ""}, {}),
    ],
)
def test_arguments_in_tags_have_the_types_of_the_schema(written, expected):
    assert parse(XML, xml(**written))[2] == [("put", written | expected)]


def test_strings_may_hold_markers_and_apostrophes():
    call = '<call>{"name": "put", "arguments": {"text": "</call><think>"}}</call>'
    assert parse(IN_TAGS, call)[2] == [("put", {"text": "</call><think>"})]
    assert parse(PYTHON, "<call>[put(text='it's')]</call>")[2] == [("put", {"text": "it's"})]
    answer = '["[CALLS]put[ID]a[ARGS]{} "]'
    assert parse(NAME_FIRST, answer, is_json=True) == ("", answer, [])


def test_several_calls_keep_the_text_around_them():
    text = "Wait.\n<call>[put(line=1), put_all()]</call> Done."
    assert parse(PYTHON, text) == ("", "Wait. Done.", [("put", {"line": 1}), ("put_all", {})])
    assert parse(PYTHON, text, max_calls=1)[2] == [("put", {"line": 1})]
    text = f"<channel>commentary<message>Wait.<end><start>assistant{CALLS[-1][1]}"
    assert parse(CHANNELS, text) == ("", "Wait.", [("put", ARGUMENTS)])


def test_text_and_arguments_are_not_held_back_without_need():
    parser = ResponseParser(XML, TOOLS)
    assert parser.feed("1 < 2") == [Text("1 < 2")]
    started = parser.feed("<call>\n<function=put>\n<parameter=text>\nA long te")
    assert started == [CallStart("put"), CallArguments('{"text": "A long te')]


def test_special_tokens_are_markup_or_else_are_dropped():
    special = {1: "<python>", 2: "<eom>", 3: "<think>", 4: "</think>"}
    thinking = [Output(3, ""), Output(0, "No <eom>."), Output(4, "")]
    outputs = [*thinking, Output(1, ""), Output(0, OBJECT), Output(2, ""), Output(9, "", "stop")]
    reader = ResponseReader(ResponseParser(UNMARKED, TOOLS), special)
    assert reader.read(outputs) == ("No <eom>.", "", [("put", JSON)])
