"""Tool calls are found in the format of the model's template, however the text is divided."""

from __future__ import annotations

import json

import pytest

from coterie.llm.tool_calls import CallFormat, CallReader, find_call_format

TAGS, PREFIX, BARE = CallFormat("<call>", "</call>"), CallFormat("[CALLS]", ""), CallFormat("", "")
CALL = '{"name": "add", "arguments": {"a": "</call>"}}'
FOUND = ("add", '{"a": "</call>"}')


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (lambda f: f"<call>\n{json.dumps(f)}\n</call>", TAGS),
        (lambda f: f"[CALLS] {json.dumps([{**f, 'id': 'x'}])}", PREFIX),
        (lambda f: json.dumps({"name": f["name"], "parameters": f["arguments"]}), BARE),
        (lambda f: f"<function={f['name']}>{json.dumps(f['arguments'])}</function>", None),
        (lambda f: "", None),
    ],
)
def test_the_format_is_read_off_the_template(write, expected):
    def render(message):
        calls = "".join(write(call["function"]) for call in message.get("tool_calls", ()))
        tools = json.dumps({"name": "coterie_probe", "parameters": {}})
        return f"<system>{tools}<user>Hi<bot>\n{message['content']}{calls}<end>\n"

    assert find_call_format(render) == expected


@pytest.mark.parametrize(
    ("call_format", "text", "content", "num_calls"),
    [
        (TAGS, f"Wait.\n<call>\n{CALL}\n</call>\n<call>{CALL}</call>\n", "Wait.", 2),
        (TAGS, f"<call>{CALL}</call> Done.", " Done.", 1),
        (PREFIX, f"[CALLS] [{CALL}, {CALL}]", "", 2),
        (BARE, f" {CALL}", "", 1),
        (BARE, f"Write {CALL}", None, 0),
        (BARE, '{"name": "add", "age": 3}', None, 0),
        (TAGS, "1 < 2 and <cal \n", None, 0),
        (TAGS, f"So <call>{CALL[:-1]}", None, 0),
        (TAGS, '<call>{"name": "unknown", "arguments": {}}</call>', None, 0),
    ],
)
def test_text_and_calls_do_not_depend_on_the_pieces(call_format, text, content, num_calls):
    for size in (1, 2, 5, len(text)):
        reader = CallReader(call_format, ["add"])
        sent = "".join(reader.feed(text[at : at + size]) for at in range(0, len(text), size))
        rest, calls = reader.finish()
        assert (sent + rest, calls) == (text if content is None else content, [FOUND] * num_calls)


def test_text_is_not_held_back_without_need():
    assert CallReader(TAGS, ["add"]).feed("1 < 2") == "1 < 2"
