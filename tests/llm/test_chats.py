"""Every common form of chat data reads alike, and a bad record is reported with its line."""

from __future__ import annotations

import json
import math

import pytest

from coterie.errors import JobError
from coterie.llm.training_data.chats import read_chats

MESSAGES = [{"role": "user", "content": "Größe?"}, {"role": "assistant", "content": "42"}]
PAIR = {"question": "Größe?", "answer": "42"}
LINE = json.dumps(PAIR) + "\n"


def read(folder, name: str, content: str | bytes):
    path = folder / name
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_chats(path)


@pytest.mark.parametrize(
    "record",
    [
        {"messages": MESSAGES},
        {"messages": json.dumps(MESSAGES)},
        MESSAGES,
        {"conversations": [{"from": "Human", "value": "Größe?"}, {"from": "gpt", "value": "42"}]},
        {"instruction": "Größe?", "input": "", "output": "42"},
        {"instruction": "Größe?", "instances": [{"input": None, "output": "42"}]},
        {"instruction": "Größe?", "input": math.nan, "system": math.nan, "output": "42"},
        {"prompt": "Größe?", "completion": "42"},
        {"Question ": "Größe?", "ANSWER": 42},
        {"input": "Größe?", "output": "42", "messages": None},
    ],
)
def test_record_forms_give_the_same_conversation(tmp_path, record):
    [chat], notes = read(tmp_path, "a.jsonl", json.dumps(record))
    assert (chat.messages, notes) == (MESSAGES, [])


@pytest.mark.parametrize(
    ("name", "content", "place"),
    [
        ("a.jsonl", ("\r\n" + LINE).encode("utf-16"), "line 2"),
        ("a.json", json.dumps([PAIR], indent=2), "line 2"),
        ("a.json", json.dumps({"data": [PAIR]}), "record 1"),
        ("a.json", json.dumps({"conversations": [{"messages": MESSAGES}]}), "record 1"),
        ("a.json", json.dumps({"messages": MESSAGES}, indent=2), "record 1"),
        ("a.json", json.dumps({"question": {"0": "Größe?"}, "answer": {"0": "42"}}), "record 1"),
        ("a.CSV", "\ufeffOur FAQ\r\n\r\nQuestion;Answer;\r\nGröße?;42;\r\n", "line 4"),
        ("a.txt", "prompt\tcompletion\nGröße?\t42\n", "line 2"),
        ("a.txt", LINE, "record 1"),
    ],
)
def test_file_forms_give_the_same_conversation(tmp_path, name, content, place):
    [chat], notes = read(tmp_path, name, content)
    assert (chat.messages, chat.place, notes) == (MESSAGES, place, [])


def test_parquet_holds_nested_messages(tmp_path):
    import pyarrow
    from pyarrow import parquet

    table = pyarrow.table({"messages": [MESSAGES, None], "text": [None, "Hello"]})
    parquet.write_table(table, tmp_path / "a.parquet")
    [chat, text], _ = read_chats(tmp_path / "a.parquet")
    assert (chat.messages, text.text, text.place) == (MESSAGES, "Hello", "row 2")


def test_parquet_does_not_give_a_tool_the_arguments_of_other_rows(tmp_path):
    import pyarrow
    from pyarrow import parquet

    tools = [{"name": "f", "arguments": {name: 1}} for name in ("city", "day")]
    messages = [[MESSAGES[0], {"role": "assistant", "tool_calls": [tool]}] for tool in tools]
    table = pyarrow.table({"messages": messages, "tools": [[tool] for tool in tools]})
    parquet.write_table(table, tmp_path / "a.parquet")
    chats, _ = read_chats(tmp_path / "a.parquet")
    assert [chat.messages[1]["tool_calls"][0]["function"] for chat in chats] == tools
    assert [chat.tools[0]["function"] for chat in chats] == tools


def test_a_prompt_and_its_completion_can_be_messages_in_json(tmp_path):
    record = {"prompt": json.dumps(MESSAGES[:1]), "completion": json.dumps(MESSAGES[1:])}
    [chat], _ = read(tmp_path, "a.jsonl", json.dumps(record))
    assert [message["content"] for message in chat.messages] == ["Größe?", "42"]


def test_a_response_in_json_stays_a_text(tmp_path):
    record = {"prompt": "[1] Write a dialogue.", "completion": json.dumps(MESSAGES)}
    [chat], _ = read(tmp_path, "a.jsonl", json.dumps(record))
    assert [message["content"] for message in chat.messages] == [*record.values()]


def test_alpaca_records_keep_their_input_system_prompt_and_history(tmp_path):
    record = {"instruction": "Add.", "input": "1 2", "output": 3, "system": "Be brief."}
    record |= {"history": [["Hi", "Hello"]], "text": "formatted", "id": 7}
    [chat], notes = read(tmp_path, "a.jsonl", json.dumps(record))
    assert [m["content"] for m in chat.messages] == ["Be brief.", "Hi", "Hello", "Add.\n\n1 2", "3"]
    assert notes == ["These fields are not used for training: text, id."]


def test_records_without_a_response_are_skipped_with_a_warning(tmp_path):
    content = LINE + '{"question": "q", "answer": null}\n' + json.dumps(MESSAGES[:1])
    chats, [note] = read(tmp_path, "a.jsonl", content)
    assert (len(chats), note.partition(": ")[2]) == (1, "line 2, line 3.")


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ('{"question": "q"', "not valid JSON"),
        ('{"question": "q"}', "has the fields question, but needs"),
        ('{"question": "", "answer": "a"}', "prompt is empty"),
        ('{"question": "q", "answer": {"a": 1}}', "`answer` is .* must be a text"),
        ('{"question": "q", "answer": false}', "`answer` is false"),
        ('{"question": "q", "answer": "\\ud83d"}', "broken character"),
        ('{"question": "q", "Question": "r", "answer": "a"}', "differ only in case"),
        ('{"messages": ["s", "q", "a"]}', "list of objects"),
        ('{"messages": [{"role": "judge", "content": "a"}]}', 'role "judge"'),
        ('{"messages": [{"role": "assistant", "body": "a"}]}', "has no `content`"),
        ('{"messages": [{"role": "user", "content": [{"type": "image"}]}]}', "reads only text"),
        ('[{"role": "assistant", "content": "", "function_call": {"name": "f"}}]', "`tool_calls`"),
        ("7", "The record is 7"),
    ],
)
def test_a_bad_record_is_reported_with_its_line(tmp_path, line, problem):
    with pytest.raises(JobError, match=rf"a\.jsonl: Line 3.*{problem}"):
        read(tmp_path, "a.jsonl", f"{LINE}\n{line}\n{LINE}")


def test_all_bad_records_of_a_json_list_are_listed(tmp_path):
    with pytest.raises(JobError, match=r"Line 6: .* more bad records: line 13\."):
        read(tmp_path, "a.json", json.dumps([PAIR, {"q": 1}, PAIR, {"q": 1}], indent=1))


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("a.csv", "q,a\nHi,Hello\n", "needs a header"),
        ("a.csv", "question,answer,answer\nq,a,b\n", "occurs more than once"),
        ("a.csv", "question,answer\nGröße?,42\n".encode("cp1252"), "line 2 is not in UTF-8"),
        ("a.csv", "prompt,chosen,rejected\nq,a,b\n", "preference pair"),
        ("a.json", "[]", "No record has a response"),
        ("a.csv", "\n", "The file is empty"),
        ("a.docx", "PK", "Use a .jsonl"),
        ("a.parquet", "PK", "not valid Parquet"),
    ],
)
def test_an_unusable_file_is_refused(tmp_path, name, content, problem):
    with pytest.raises(JobError, match=problem):
        read(tmp_path, name, content)
