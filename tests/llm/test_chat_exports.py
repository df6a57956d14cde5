"""Records that other tools have written become the conversations that they mean."""

import json

import pytest

from coterie.config.chat_options import ChatOptions
from coterie.errors import JobError
from coterie.llm.training_data.chats import parse_prompts, read_chats

SYSTEM = {"role": "system", "content": "s"}
ASK, REPLY = {"role": "user", "content": "q"}, {"role": "assistant", "content": "a"}
CALL = {"role": "function_call", "content": '{"name": "f", "arguments": {"x": 1}}'}
CHOSEN = {"columns": {"response": "chosen"}, "ignore": ["rejected"]}


@pytest.fixture
def read(tmp_path):
    def read(record, **options):
        (path := tmp_path / "a.jsonl").write_text(json.dumps(record))
        return read_chats(path, ChatOptions(**options))[0][0]

    return read


def texts(chat):
    return "".join(message["content"] for message in chat.messages)


def as_array(messages):
    return f"[{(chr(10) + ' ').join(map(repr, messages))}]"


@pytest.mark.parametrize("cell", [list, json.dumps, repr])
@pytest.mark.parametrize(
    ("prompt", "chosen", "expected", "responses"),
    [
        ("q", [ASK, REPLY], "qa", [1]),
        ("q\n", [SYSTEM, ASK, REPLY], "sqa", [2]),
        ("r", [ASK, REPLY, ASK | {"content": "r"}, REPLY], "qara", [1, 3]),
        ([ASK, REPLY, ASK], [ASK, REPLY, ASK, REPLY], "qaqa", [3]),
        ([ASK], [REPLY, ASK, REPLY], "qaqa", [1, 3]),
    ],
)
def test_a_prompt_inside_the_response_is_read_once(read, cell, prompt, chosen, expected, responses):
    chat = read({"prompt": prompt, "chosen": cell(chosen), "rejected": "b"}, **CHOSEN)
    assert (texts(chat), chat.responses) == (expected, responses)


def test_a_response_with_another_prompt_is_refused(read):
    with pytest.raises(JobError, match="--columns messages="):
        read({"prompt": "other", "chosen": [ASK, REPLY]}, **CHOSEN)


@pytest.mark.parametrize("cell", [repr, as_array, " {} ".format])
def test_messages_that_pandas_has_printed_are_read(read, cell):
    assert texts(read({"prompt": cell([SYSTEM, ASK]), "completion": cell([REPLY])})) == "sqa"
    assert texts(read({"messages": cell([ASK, REPLY])})) == "qa"


@pytest.mark.parametrize("text", [repr([ASK, REPLY]), "[{'a': f()}]", '[{"role": "cook"}]'])
def test_a_response_that_looks_like_messages_stays_text(read, text):
    assert texts(read({"prompt": "Write.", "completion": text})) == f"Write.{text}"


def test_stored_jobs_keep_their_conversations(read):
    assert texts(read({"prompt": "q", "completion": [ASK, REPLY]}, data_version=1)) == "qqa"
    assert texts(read({"prompt": repr([ASK]), "completion": "a"}, data_version=1)) == f"{[ASK]}a"


@pytest.mark.parametrize(
    "mark",
    [
        {"meta": "{'rating': 1, 7: None}"},
        {"meta": '[{"rating": 1}]'},
        {"humanFeedback": "down"},
        {"wasHelpful": False},
        {"ratingValue": 1},
    ],
)
def test_ratings_are_found_in_cells_and_in_camel_case(read, mark):
    record = {"messages": [ASK, REPLY], "operatingSystem": "x"}
    assert texts(read(record)) == "qa"
    with pytest.raises(JobError, match="may mark the response"):
        read(record | mark)


def test_a_text_and_the_calls_after_it_are_one_turn(read):
    result = {"role": "observation", "content": "o"}
    chat = read({"messages": [ASK, REPLY, CALL, CALL, result, result, CALL]})
    assert [len(each.get("tool_calls", ())) for each in chat.messages] == [0, 2, 0, 0, 1]
    assert texts(chat) == "qaoo"


def test_a_bad_call_is_not_joined_to_a_good_text(read):
    chat = read({"messages": [ASK, REPLY, CALL | {"loss": False}]})
    assert [chat.messages[n] for n in chat.responses] == [REPLY]


@pytest.mark.parametrize(("version", "expected"), [(1, '{"x": 1}'), (2, {"x": 1})])
def test_arguments_that_are_encoded_twice_become_an_object(read, version, expected):
    call = {"function": {"name": "f", "arguments": json.dumps('{"x": 1}')}}
    chat = read({"messages": [ASK, REPLY | {"tool_calls": [call]}]}, data_version=version)
    assert chat.messages[1]["tool_calls"][0]["function"]["arguments"] == expected


def test_a_part_without_text_names_the_field(read):
    with pytest.raises(JobError, match="no field `text`"):
        read({"messages": [ASK, REPLY | {"content": [{"type": "text", "words": "a"}]}]})


def test_prompts_lack_the_fields_that_training_ignores():
    record = {"messages": [ASK | {"name": "x"}, REPLY]}
    [(chat, _)] = parse_prompts("line 1", record, ChatOptions(ignore=["messages.name"]))
    assert chat.messages == [ASK]


def test_a_workbook_is_reported_by_its_rows(tmp_path):
    book = pytest.importorskip("openpyxl").Workbook()
    for row in (["prompt", "completion"], ['a\n"b\nc', "d"], [], ["e\nf", "g"], ["h", "i"]):
        book.active.append(row)
    book.save(path := tmp_path / "a.xlsx")
    assert [chat.place for chat in read_chats(path)[0]] == ["row 2", "row 4", "row 5"]
