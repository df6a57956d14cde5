"""Every field of a record is used, reported or refused, and bad responses are not trained on."""

import json

import pytest

from coterie.config.chat_options import ChatOptions
from coterie.errors import JobError
from coterie.llm.training_data import chats
from coterie.llm.training_data.validation_split import held_out_records

ASK = {"role": "user", "content": "q"}


def pair(text, **more):
    return {"prompt": "q", "completion": text, **more}


def turn(text, **more):
    return {"messages": [ASK, {"role": "assistant", "content": text, **more}]}


@pytest.fixture
def read(tmp_path):
    def read(*records, is_training=True, **options):
        (path := tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, records)))
        found, notes = chats.read_chats(path, ChatOptions(**options), is_training)
        return [c.messages[n]["content"] for c in found for n in c.responses], " ".join(notes)

    return read


@pytest.mark.parametrize(
    ("form", "name", "good", "bad"),
    [
        (pair, "label", True, False),
        (pair, "Label", "TRUE", "False"),
        (pair, "kto_tag", True, False),
        (turn, "train", True, False),
        (turn, "loss", True, False),
        (turn, "masked", False, True),
    ],
)
def test_published_marks_are_followed_except_by_stored_jobs(read, form, name, good, bad):
    records = form("good", **{name: good}), form("bad", **{name: bad})
    responses, notes = read(*records)
    assert responses == ["good"]
    assert notes.endswith("(1 in all): line 2.")
    responses, notes = read(*records, data_version=1)
    assert responses == ["good", "bad"]
    assert "data_version" in notes


@pytest.mark.parametrize(
    ("path", "record"),
    [
        ("label", lambda text, n: pair(text, label=n)),
        ("weight", lambda text, n: pair(text, weight=n)),
        ("meta.rating", lambda text, n: pair(text, meta=[{"rating": n}])),
        ("meta.score", lambda text, n: pair(text, meta=json.dumps({"score": n}))),
        ("messages.thumbs_up", lambda text, n: turn(text, thumbs_up=n)),
        ("messages.content.train", lambda t, n: turn([{"type": "text", "text": t, "train": n}])),
    ],
)
def test_other_marks_must_be_declared(read, path, record):
    records = record("a", 1), record("b", 0)
    with pytest.raises(JobError, match=f"Line 1: .*--keep '{path}=.*--ignore {path}"):
        read(*records)
    assert read(*records, keep=[f"{path}>=1"])[0] == ["a"]
    assert read(*records, keep=[f"{path}=0"])[0] == ["b"]
    assert read(*records, ignore=[path]) == (["a", "b"], "")


@pytest.mark.parametrize("options", [{"keep": ["x=1"]}, {"columns": {"response": "x"}}])
def test_only_training_data_needs_the_declared_fields(read, options):
    with pytest.raises(JobError, match="`x`, which no record has"):
        read(pair("a"), **options)
    assert read(pair("a"), is_training=False, **options) == (["a"], "")


@pytest.mark.parametrize("prompt", [{"prompt": "q"}, {"messages": [ASK]}])
def test_preference_pairs_are_refused_unless_one_half_is_named(read, prompt):
    record = {**prompt, "chosen": {"role": "assistant", "content": "a"}, "rejected": "b"}
    with pytest.raises(JobError, match="preference pair"):
        read(record)
    assert read(record, columns={"response": "chosen"}, ignore=["rejected"]) == (["a"], "")


@pytest.mark.parametrize("value", ["good", "1,234"])
def test_a_rating_that_is_no_number_is_refused(read, value):
    with pytest.raises(JobError, match=r"Line 2: .* compares it with a number"):
        read(pair("a", stars="4,5"), pair("b", stars=value), keep=["stars>4"])


def test_own_columns_replace_the_standard_ones(read):
    responses, notes = read(pair("draft", Reply="a"), columns={"response": "reply"})
    assert (responses, notes) == (["a"], "These fields are not used for training: completion.")


def test_nested_fields_are_reported(read):
    _, notes = read(turn([{"type": "text", "text": "a", "lang": "en"}]) | {"meta": {"id": 1}})
    assert notes.endswith("meta.id, messages.content.lang.")


def test_sharegpt_tool_roles_become_calls_and_results(tmp_path):
    call = {"name": "f", "arguments": {"x": 1}}
    turns = {"human": "q", "function_call": json.dumps(call), "observation": "4", "gpt": "a"}
    record = {"conversations": [{"from": k, "value": v} for k, v in turns.items()]}
    (tmp_path / "a.json").write_text(json.dumps({"system": "Be brief.", "data": [record]}))
    [chat], [note] = chats.read_chats(tmp_path / "a.json")
    assert [m["role"] for m in chat.messages] == ["user", "assistant", "tool", "assistant"]
    assert chat.messages[1]["tool_calls"] == [{"type": "function", "function": call}]
    assert note.endswith("not used: system.")


def test_a_record_beyond_the_limit_is_refused(read):
    with pytest.raises(JobError, match=r"Line 2: .* the limit is 2,000,000"):
        read(pair("a"), pair("a" * chats.MAX_CONVERSATION_CHARS))


@pytest.mark.parametrize("keys", ["ab" * 50, "a" * 99 + "b", "abcdefghij" * 3])
@pytest.mark.parametrize("fraction", [None, 0.3, 0.99])
def test_duplicates_stay_on_one_side(keys, fraction):
    chosen = held_out_records(keys, fraction)
    assert 0 < len(chosen) < len(keys)
    assert {keys[n] for n in chosen}.isdisjoint(k for n, k in enumerate(keys) if n not in chosen)
