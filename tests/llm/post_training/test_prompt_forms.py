"""Prompts and their answers are found in the published forms, and answers stay out of prompts."""

import pytest

from coterie.errors import JobError
from coterie.llm.post_training.built_in_rewards import expected_number
from coterie.llm.post_training.prompt_forms import parse_questions, prompt_headers
from tests.support.llm import preference_pairs as pairs
from tests.support.llm.preference_pairs import LONG, ONE, SYSTEM, reply, save, sharegpt

FORMS = {
    "GSM8K": ({"question": "Q", "answer": "6 + 6 = <<6+6=12>>12\n#### 12"}, ONE),
    "MATH": ({"problem": "Q", "level": "Level 1", "solution": r"$2^2 = 4$, $\boxed{12}$."}, ONE),
    "MATH-500": ({"problem": "Q", "solution": "Add 5 and 7 in 1 step.", "answer": "12"}, ONE),
    "a number": ({"prompt": "Q", "answer": 12}, ONE),
    "Alpaca": ({"system": "S", "instruction": "Q", "input": "", "output": "12"}, SYSTEM),
    "TRL": ({"prompt": LONG, "solution": "12"}, LONG),
    "a conversation": ({"messages": LONG + reply("12")}, LONG),
    "ShareGPT": ({"conversations": sharegpt("Hi", "Hello", "Q", "12")}, LONG),
    "messages and an answer": ({"messages": LONG, "ground_truth": "12"}, LONG),
    "a conversation and an answer": ({"messages": ONE + reply("It is 3."), "answer": "12"}, ONE),
    "verl": ({"prompt": ONE, "reward_model": {"style": "rule", "ground_truth": "12"}}, ONE),
}


def read(path, **keys):
    def parse(place, record, options):
        [question] = parse_questions(place, record, options)
        return question

    return pairs.read(path, parse, prompt_headers, **keys)[0]


def prompt_of(question):
    return [{key: each[key] for key in ("role", "content")} for each in question.chat.messages]


@pytest.mark.parametrize("suffix", [".jsonl", ".csv", ".xlsx", ".parquet"])
@pytest.mark.parametrize("name", FORMS)
def test_a_published_form_gives_its_prompt_and_answer(tmp_path, name, suffix):
    record, prompt = FORMS[name]
    [question] = read(save(tmp_path, [record], suffix))
    assert (prompt_of(question), expected_number(question.answer)) == (prompt, 12)
    assert question.has_messages == any(isinstance(each, list) for each in record.values())


@pytest.mark.parametrize(
    ("record", "columns"),
    [
        ({"task": "Q", "target": 12, "answer": 3}, {"prompt": "task", "response": "target"}),
        ({"messages": ONE + reply("It is 12."), "target": 12}, {"response": "target"}),
        ({"chat": ONE + reply("12")}, {"messages": "chat"}),
        ({"problem": "Q", "extra": {"result": 12}}, {"response": "extra.result"}),
        ({"answer": "Q", "question": 12}, {"prompt": "answer", "response": "question"}),
        ({"text": "Q", "answer": 12}, {"prompt": "text"}),
    ],
)
@pytest.mark.parametrize("suffix", [".jsonl", ".csv"])
def test_columns_name_the_prompt_and_the_answer(tmp_path, record, columns, suffix):
    [question] = read(save(tmp_path, [record], suffix), columns=columns)
    assert (prompt_of(question), expected_number(question.answer)) == (ONE, 12)


@pytest.mark.parametrize(
    ("answer", "expected"), [(0, 0), (False, False), (" ", None), (None, None)]
)
def test_zero_is_an_answer_but_a_blank_is_not(tmp_path, answer, expected):
    [question] = read(save(tmp_path, [{"prompt": "Q", "answer": answer, "solution": "3"}]))
    assert question.answer is expected


def test_ignored_and_unused_fields(tmp_path):
    record = {"question": "Q", "passage": "P", "Answer": "1", "solution": "2"}
    [question] = read(save(tmp_path, [record]), ignore=["Answer"])
    assert (question.answer, question.unused) == ("2", ["passage"])
    assert read(save(tmp_path, [{"messages": LONG}]))[0].answer is None


def test_the_cells_of_a_table_stay_as_they_are_written(tmp_path):
    texts = ["What is 1, 2; 3?", 'Say "a".', "Two\nlines", "007", "NA"]
    questions = read(save(tmp_path, [{"prompt": each} for each in texts], ".csv"))
    assert [each.chat.messages[0]["content"] for each in questions] == texts
    questions = read(save(tmp_path, [{"prompt": "Q", "answer": each} for each in texts], ".csv"))
    assert [each.answer for each in questions] == texts


@pytest.mark.parametrize(
    ("record", "problem"),
    [
        ({"query": "Q", "answer": "1"}, "needs a `prompt`"),
        ({"prompt": "", "answer": "1"}, "no prompt"),
        ({"prompt": " ", "answer": "1"}, "no prompt"),
        ({"prompt": ONE + reply("It is"), "answer": "1"}, "ends with a message of the assistant"),
    ],
)
def test_an_unclear_record_is_refused_with_its_line(tmp_path, record, problem):
    with pytest.raises(JobError, match=f"[Ll]ine 2.*{problem}"):
        read(save(tmp_path, [{"prompt": "Q"}, record]))
