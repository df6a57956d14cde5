"""The layouts of popular datasets give their conversations, and unclear ones are refused."""

from __future__ import annotations

import json

import pytest

from coterie.config.chat_options import ChatOptions
from coterie.data.files.dataset_folder import folder_splits
from coterie.data.files.sources import DataSource
from coterie.errors import JobError
from coterie.llm.training_data.chats import parse_prompts, read_chats

MESSAGES = [{"role": "user", "content": "Größe?"}, {"role": "assistant", "content": "42"}]


def read(folder, records, **options):
    path = folder / "a.jsonl"
    path.write_text("".join(json.dumps(each) + "\n" for each in records))
    return read_chats(path, ChatOptions(**options))[0]


def contents(chats):
    return [[each["content"] for each in chat.messages] for chat in chats]


@pytest.mark.parametrize(
    "record",
    [
        {"query": "Größe?", "response": "42"},
        {"problem": "Größe?", "solution": "42"},
        {"inputs": "Größe?", "targets": "42"},
        {"Context": "Größe?", "Response": "42"},
        {"chat": MESSAGES},
        {"data": ["Größe?", "42"]},
        {"conversation": [{"human": "Größe?", "assistant": "42"}]},
        {"dialog": [{"speaker": "USER", "text": "Größe?"}, {"speaker": "AI", "text": "42"}]},
        {
            "contents": [
                {"role": "user", "parts": [{"text": "Größe?"}]},
                {"role": "model", "parts": ["42"]},
            ]
        },
        {"text": "### Human: Größe?### Assistant: 42"},
        {"text": "\n\nHuman: Größe?\n\nAssistant: 42"},
        {"text": "<HUMAN>: Größe?\n<ASSISTANT>: 42"},
        {"text": "<s>[INST] Größe? [/INST] 42 </s>"},
    ],
)
def test_training_and_prediction_read_the_same_conversation(tmp_path, record):
    assert [chat.messages for chat in read(tmp_path, [record] * 2)] == [MESSAGES] * 2
    [(prompt, _)] = parse_prompts("line 1", record, ChatOptions())
    assert prompt.messages == MESSAGES[:1]


def test_a_transcript_stays_a_text_on_request_in_a_stored_run_and_in_a_document(tmp_path):
    text = "User: Größe?\nAssistant: 42"
    for options in ({"columns": {"text": "text"}}, {"data_version": 4}):
        assert read(tmp_path, [{"text": text}], **options)[0].text == text
    (tmp_path / "a.txt").write_text(text, "utf-8")
    assert read_chats(tmp_path / "a.txt")[0][0].text == text


def test_rows_with_a_common_id_are_one_conversation_in_a_table_and_in_json(tmp_path):
    rows = [(1, "user", "a"), (2, "user", "c"), (1, "assistant", "b"), (2, "assistant", "d")]
    names = "user_id", "chat_id", "role", "content"
    records = [dict(zip(names, (7, *row), strict=True)) for row in rows]
    lines = [names, *(map(str, each.values()) for each in records)]
    (tmp_path / "a.csv").write_text("".join(",".join(each) + "\n" for each in lines))
    for chats in (read(tmp_path, records), read_chats(tmp_path / "a.csv")[0]):
        assert contents(chats) == [["a", "b"], ["c", "d"]]


def test_rows_without_a_conversation_are_refused(tmp_path):
    with pytest.raises(JobError, match="Add the field `conversation_id`"):
        read(tmp_path, [{"speaker": "user", "text": "a"}, {"speaker": "bot", "text": "b"}])


def test_a_tree_follows_its_best_reply_and_trains_a_shared_response_once(tmp_path):
    def row(text, parent, role, **more):
        return {"message_id": text, "parent_id": parent, "role": role, "text": text, **more}

    rows = [
        row("q", None, "prompter"),
        row("worse", "q", "assistant", rank=1),
        row("spam", "q", "assistant", rank=0, deleted=True),
        row("best", "q", "assistant", rank=0),
        *(row(each, "best", "prompter") for each in "xy"),
        *(row(each * 2, each, "assistant") for each in "xy"),
    ]
    chats = read(tmp_path, rows)
    assert contents(chats) == [["q", "best", "x", "xx"], ["q", "best", "y", "yy"]]
    assert [chat.responses for chat in chats] == [[1, 3], [3]]


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("Complex_CoT", {}, "Six times seven"),
        ("steps", {"columns": {"reasoning": "steps"}}, "Six times seven"),
        ("reasoning", {"ignore": ["reasoning"]}, None),
        ("reasoning", {"data_version": 4}, None),
    ],
)
def test_reasoning_in_a_column_belongs_to_the_response(tmp_path, name, options, expected):
    [chat] = read(
        tmp_path, [{"question": "Größe?", name: "Six times seven", "answer": "42"}], **options
    )
    assert chat.messages[-1].get("reasoning_content") == expected


def test_a_setting_is_not_reasoning(tmp_path):
    assert read(tmp_path, [{"messages": MESSAGES, "reasoning": "off"}])[0].messages == MESSAGES


def test_a_field_that_outweighs_the_responses_needs_a_decision(tmp_path):
    records = [
        {"question": "Which?", "choices": [f"the number {n}", "none of them"], "answer": "A"}
        for n in range(5)
    ]
    with pytest.raises(JobError, match=r"--columns context=choices.*--ignore choices"):
        read(tmp_path, records)
    assert contents(read(tmp_path, records, ignore=["choices"]))[0] == ["Which?", "A"]
    first, *_ = contents(read(tmp_path, records, columns={"context": "choices"}))
    assert first == ["Which?\n\nthe number 0\nnone of them", "A"]


def test_ids_and_a_formatted_copy_need_no_decision(tmp_path):
    records = [
        {
            "id": f"{n:040}",
            "instruction": f"Say {n}",
            "output": "No",
            "text": f"Do it. Say {n} > No",
        }
        for n in range(5)
    ]
    assert len(read(tmp_path, records)) == 5


def test_a_folder_gives_its_splits_at_any_depth(tmp_path):
    for name in ("README.md", "a/train/1.jsonl", "a/train/2.jsonl", "a/dev.jsonl", "a/test.jsonl"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("{}")
    train, validation, _ = folder_splits(DataSource.of(tmp_path))
    names = [[each.path.name for each in side.files()] for side in (train, validation)]
    assert names == [["1.jsonl", "2.jsonl"], ["dev.jsonl"]]
    (tmp_path / "a/train").rename(tmp_path / "a/test")
    with pytest.raises(JobError, match="Name the files to train on"):
        folder_splits(DataSource.of(tmp_path))


def test_a_split_may_have_a_longer_name_unless_two_could_be_meant(tmp_path):
    (tmp_path / "data").mkdir()
    for split in ("train_sft", "val_sft", "test_sft"):
        (tmp_path / f"data/{split}-00000-of-00001.jsonl").write_text("{}")
    *sides, _ = folder_splits(DataSource.of(tmp_path))
    names = [each.path.name.split("-")[0] for side in sides for each in side.files()]
    assert names == ["train_sft", "val_sft"]
    (tmp_path / "data/train_gen-00000-of-00001.jsonl").write_text("{}")
    with pytest.raises(JobError, match=r"train_gen and train_sft.*'.*train_gen-\*'"):
        folder_splits(DataSource.of(tmp_path))
