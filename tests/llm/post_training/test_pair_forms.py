"""Every published form of a preference pair is recognised, and gives the same conversations."""

from functools import partial

import pytest

from coterie.errors import JobError
from coterie.llm.training_data.chat_marks import PairsFound
from coterie.llm.training_data.chats import read_chats
from tests.support.llm.preference_pairs import LONG, ONE, SYSTEM, read, reply, save, sharegpt, turns


def sides(make, names=("chosen", "rejected")):
    return dict(zip(names, map(make, ("Good", "Bad")), strict=True))


TEXTS, WHOLE = sides(str), sides(partial(turns, "Q"))
HISTORY = "\n\nHuman: Hi\n\nAssistant: Hello\n\nHuman: Q\n\nAssistant:"
FORMS = {
    "TRL, texts": ({"prompt": "Q", **TEXTS}, ONE),
    "TRL, messages": ({"prompt": LONG, **sides(reply)}, LONG),
    "TRL, implicit": (sides(partial(turns, "Hi", "Hello", "Q")), LONG),
    "TRL, implicit with a system prompt": (sides(partial(turns, "Q", system="S")), SYSTEM),
    "a text and messages": ({"prompt": "Q", **sides(reply)}, ONE),
    "messages and texts": ({"prompt": LONG, **TEXTS}, LONG),
    "repeated messages": ({"prompt": ONE, **WHOLE}, ONE),
    "UltraFeedback": (
        {"prompt": "Q", "prompt_id": "a1", **WHOLE, "messages": WHOLE["chosen"]}
        | {"score_chosen": 8.5, "score_rejected": 3.0},
        ONE,
    ),
    "Capybara": ({"prompt": "Hi", **sides(partial(turns, "Hi", "Hello", "Q"))}, LONG),
    "Orca": ({"system": "S", "question": "Q", **TEXTS}, SYSTEM),
    "Orca without a system prompt": ({"system": "", "question": "Q", **TEXTS}, ONE),
    "distilabel": ({"system": "S", "input": "Q", **TEXTS, "status": "tie"}, SYSTEM),
    "Argilla": ({"instruction": "Q", **sides(str, ("chosen_response", "rejected_response"))}, ONE),
    "ShareGPT": (
        {"conversations": sharegpt("Hi", "Hello", "Q"), **sides(lambda t: sharegpt("", t)[1])},
        LONG,
    ),
    "Alpaca": ({"instruction": "Q", "input": "C", **TEXTS}, turns("Q\n\nC")),
    "Alpaca with a history": (
        {"instruction": "Q", "input": "", "history": [["Hi", "Hello"]], **TEXTS},
        LONG,
    ),
    "OpenAI": (
        {"input": {"messages": LONG, "tools": [], "parallel_tool_calls": True}}
        | sides(reply, ("preferred_output", "non_preferred_output")),
        LONG,
    ),
    "HH-RLHF": (sides(lambda text: f"{HISTORY} {text}"), LONG),
    "HH-RLHF with a prompt": ({"prompt": HISTORY, **sides(" {}".format)}, LONG),
    "ms-swift": ({"messages": LONG + reply("Good"), "rejected_response": "Bad"}, LONG),
    "ms-swift, messages": (sides(partial(turns, "Q"), ("messages", "rejected_messages")), ONE),
    "an empty prompt beside messages": ({"prompt": "", "messages": LONG, **TEXTS}, LONG),
    "capital letters": ({"Prompt": "Q", "Chosen": "Good", "Rejected ": "Bad"}, ONE),
}


def assert_pair(pair, prompt):
    for chat, text in zip(pair, ("Good", "Bad"), strict=False):
        found = [{key: each[key] for key in ("role", "content")} for each in chat.messages]
        assert (found, chat.responses) == (prompt + reply(text), [len(prompt)])


def is_recognised(path):
    """Return whether `coterie finetune` would switch to DPO."""
    with pytest.raises(JobError) as raised:
        read_chats(path)
    return isinstance(vars(raised.value).get("original"), PairsFound)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".jsonl", ".csv", ".xlsx", ".parquet"])
@pytest.mark.parametrize("name", FORMS)
def test_a_published_form_is_recognised_and_read(tmp_path, name, suffix):
    record, prompt = FORMS[name]
    path = save(tmp_path, [record] * 2, suffix)
    first, second = read(path)[0]
    assert_pair(first, prompt)
    assert_pair(second, prompt)
    assert is_recognised(path)


def test_two_texts_alone_continue_their_common_beginning(tmp_path):
    texts = sides("The sky is {}".format)
    [(chosen, rejected, _)], _ = read(path := save(tmp_path, [texts]))
    assert (chosen.text, rejected.text) == (*texts.values(),)
    assert is_recognised(path)
    for record in TEXTS, {"query": "Q", **texts}, sides(reply):
        with pytest.raises(JobError, match=r"no prompt.*--columns prompt=NAME"):
            read(save(tmp_path, [record]))


@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
def test_options_name_select_and_ignore_fields(tmp_path, suffix):
    record = {"task": "Q", "a": "Good", "b": "Bad", "system": "S", "note": "x", "margin": 2}
    path = save(tmp_path, [record, record | {"margin": 0}], suffix)
    keys = {"columns": {"prompt": "task", "chosen": "a", "rejected": "b"}, "keep": ["margin>=1"]}
    [pair], notes = read(path, **keys, ignore=["system"])
    assert_pair(pair, ONE)
    assert "note" in pair[2]
    assert "--keep excludes (1 in all)" in notes


@pytest.mark.parametrize("keys", [{"columns": {"chosen": "typo"}}, {"keep": ["typo=1"]}])
def test_an_option_that_names_no_field_is_refused(tmp_path, keys):
    with pytest.raises(JobError, match="`typo`, which no record has"):
        read(save(tmp_path, [{"prompt": "Q", **TEXTS}]), **keys)


def test_tools_belong_to_both_conversations(tmp_path):
    tools = [{"type": "function", "function": {"name": "f"}}]
    record = FORMS["OpenAI"][0] | {"input": {"messages": ONE, "tools": tools}}
    [(chosen, rejected, _)], _ = read(save(tmp_path, [record]))
    assert chosen.tools == rejected.tools == tools


def test_all_responses_after_the_first_difference_count(tmp_path):
    record = sides(lambda text: turns("Hi", "Hello", "Q", text, "Sure?", "Yes"))
    [(chosen, rejected, _)], _ = read(save(tmp_path, [record]))
    assert chosen.responses == rejected.responses == [3, 5]


@pytest.mark.parametrize(
    ("record", "problem"),
    [
        ({"chosen": turns("Q", "Good"), "rejected": turns("R", "Bad")}, "different prompts"),
        ({"prompt": "R", **WHOLE}, "differs from the record's prompt"),
        ({"prompt": "Q", "chosen": "Good"}, "needs `chosen` and `rejected`"),
        ({"messages": ONE, "rejected_response": "Bad"}, "no chosen response"),
        ({"prompt": "Q", "chosen": ["a", "b"], "rejected": ["c"]}, "messages are"),
    ],
)
def test_an_unclear_record_is_refused_with_its_line(tmp_path, record, problem):
    with pytest.raises(JobError, match=f"[Ll]ine 2.*{problem}"):
        read(save(tmp_path, [{"prompt": "Q", **TEXTS}, record]))
