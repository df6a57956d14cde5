"""Built-in rewards never guess an answer, and the user's functions fail with a clear error."""

import json
import sys
from contextlib import closing
from decimal import Decimal
from fractions import Fraction

import pytest

from coterie.errors import JobError
from coterie.llm.post_training.built_in_rewards import (
    built_in,
    check_answer,
    check_separators,
    expected_number,
    final_number,
)
from coterie.llm.post_training.user_code import UserCode
from coterie.llm.post_training.user_functions import Scores
from coterie.llm.post_training.user_process import RewardError, UserProcess

RESPONSES = [
    {"place": f"line {n}", "columns": {"level": n}, "answer": "2", "tokens": [n]}
    | {"prompt": "Q", "completion": text, "text": text}
    for n, text in ((1, "2"), (2, "three"))
]
NUMBERS = {
    **dict.fromkeys(["22", "22.0", "7 + 15 = 22.", "It is **22**", "22 apples", "$22", "22%"], 22),
    "2x11 = 22": 22,
    **dict.fromkeys([r"\boxed{22} in 2 steps", r"\boxed{x = 22}", r"\boxed{22^\circ}"], 22),
    **dict.fromkeys([r"\boxed{\text{22 cm}}", r"\boxed{1} or \boxed{\$22}", r"\(22\)"], 22),
    **dict.fromkeys(
        ["-8", "\u22128", "\u20138", "7-15 = -8", "-$8", r"-\$8", "The answer is: -8"], -8
    ),
    **dict.fromkeys(["1,200", "1200.00", "1.2e3", r"\boxed{1{,}200}", r"\boxed{1,\!200}"], 1200),
    **dict.fromkeys(["1/2", ".5", r"\frac{1}{2}", r"\boxed{\dfrac12}"], Fraction(1, 2)),
    **dict.fromkeys([r"\boxed{\frac{-1}{2}}", r"-\frac{1}{2}"], Fraction(-1, 2)),
    **dict.fromkeys(
        ["答案是-5。", "最低-5度", "等于\uff0d5", "零下5度", "负5", "답은-5입니다"], -5
    ),
    **dict.fromkeys(["是\uff13\uff0e\uff15", "\u0663\u066b\u0665", "1+2.5 答案为3.5"], 3.5),
    **dict.fromkeys(["1万2000円", "\uff11\uff12\uff0c\uff10\uff10\uff10"], 12_000),
}
FORMULAS = [r"\sqrt{2}", r"2\pi", "x^2", r"\frac{\sqrt{3}}{2}", r"1\frac{1}{2}", "2x", "x + 2"]
FORMULAS += ["是x+2", "2x个", "2k"]
FORMULAS += ["x-2", "x/2", "3, 4, 2", "(1, 2)", "x = 1 or x = 2", "x < 2", "1:2", "1/0", "two", ""]


@pytest.mark.parametrize(("text", "number"), NUMBERS.items())
def test_a_number_is_read_alike_in_answers_and_responses(text, number):
    assert final_number(text) == expected_number(text) == number


@pytest.mark.parametrize(
    ("text", "answer", "is_right"),
    [
        ("3月-5月", 5, True),
        ("3胜负2", 2, True),
        ("是3\uff0c100", 100, True),
        ("共3.5万人", 35_000, True),
        ("共3.5万人", 3.5, True),
        ("35000", "3.5万", True),
        ("3万", "3亿", False),
        ("1万2000", 2000, False),
        ("答案是3万5千", 5, False),
        ("答案是3万5千", 35_000, True),
        ("1億5千万円", 150_000_000, True),
        ("答案是3分之1", 1, False),
        ("答えは3分の2です", "2/3", True),
    ],
)
def test_ranges_and_magnitudes_in_chinese(tmp_path, text, answer, is_right):
    assert built_in("number", tmp_path)(text, answer) == is_right


@pytest.mark.parametrize("text", FORMULAS)
def test_a_formula_is_no_number(text):
    assert final_number(rf"It is \boxed{{{text}}}.") is None
    for answer in text, rf"So we get $\boxed{{{text}}}$.":
        with pytest.raises(JobError, match="not a single number"):
            expected_number(answer)


def test_only_a_response_counts_by_its_last_number():
    for text, last in (
        ("She has 18 eggs after 3 days.", 3),
        ("5-7", 7),
        ("1.234,56", 56),
        ("5x - 7y = 0", 0),
    ):
        assert final_number(text) == last
        with pytest.raises(JobError, match="not a single number"):
            expected_number(text)
    assert final_number(r"\boxed{12") is final_number("9" * 5000) is None
    answers = (0, 0.1, 1e-7, Decimal("0.1"), "0,1", "3 and 4\n#### 1,000")
    tenth = Fraction(1, 10)
    assert [*map(expected_number, answers)] == [0, tenth, tenth**7, tenth, tenth, 1000]


def test_a_comma_before_three_digits_is_unclear_beside_a_decimal_comma():
    check_separators({"line 1": "1,125", "line 2": 0.5})
    with pytest.raises(JobError, match="'1,125' in line 1 may have a decimal"):
        check_separators({"line 1": "1,125", "line 2": "0,5"})


def test_exact_and_regex_compare_the_whole_text(tmp_path):
    exact, regex = built_in("exact", tmp_path), built_in(r"regex:a:\d.b", tmp_path)
    assert all(
        [exact(" Paris\n", "Paris "), exact("7", 7), exact("true", True), regex("a:1\nb ", 0)]
    )
    assert not any([exact("paris", "Paris"), exact("7.", 7), exact("", 0), regex("a:1 bc", 0)])
    for answer in None, ["a", "b"]:
        with pytest.raises(JobError, match="answer"):
            check_answer("exact", answer)
    for name in "regex", "regex:(", "number:2", "schema:":
        with pytest.raises(JobError, match=r"malformed|no regular expression"):
            built_in(name, tmp_path)


def test_a_schema_accepts_only_matching_json(tmp_path):
    pytest.importorskip("jsonschema")

    def check_of(schema):
        (tmp_path / "s.json").write_text(json.dumps(schema))
        return built_in("schema:s.json", tmp_path)

    check = check_of({"type": "object", "required": ["n"], "properties": {"n": {"type": "number"}}})
    assert all(check(text, None) for text in (' {"n": 1}', '```json\n{"n": 1}\n```'))
    wrong = ('{"n": "1"}', '{"n": NaN}', '{"n": 1} ok', "", "[" * 100_000)
    assert not any(check(text, None) for text in wrong)
    for schema in {"type": "text"}, [1], 1, {"name": "a", "schema": {"type": "object"}}:
        with pytest.raises(JobError, match="JSON Schema"):
            check_of(schema)


@pytest.fixture
def rewards_of(tmp_path, monkeypatch):
    """Return the rewards of a function with this body, which runs in this process."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def rewards(body, others=(), head="def f(**kwargs)"):
        (tmp_path / "own_rewards.py").write_text(f"import numpy, sys, torch\n{head}: {body}")
        code = UserCode(str(tmp_path), ["own_rewards.py:f", *others], [])
        values, _ = code.rewards(RESPONSES, {"global_step": 5})
        return Scores.of(dict(enumerate(values)), [1.0] * len(values)).totals

    yield rewards
    sys.modules.pop("own_rewards", None)


@pytest.mark.parametrize(
    "values",
    [
        "[1, 0.0]",
        "(True, False)",
        "(n for n in (1, 0))",
        "numpy.array([1, 0])",
        "torch.tensor([1.0, 0.0])",
        "[torch.ones(()), numpy.float32(0)]",
        "[numpy.True_, numpy.False_]",
    ],
)
def test_a_function_may_return_any_kind_of_numbers(rewards_of, values):
    assert rewards_of(f"return {values}") == [1.0, 0.0]


def test_an_asynchronous_function_gets_the_arguments_that_it_names(rewards_of):
    head = "async def f(prompts, completions, level, trainer_state)"
    body = "return [len(prompts[0] + completions[1]) + trainer_state.global_step, sum(level)]"
    assert rewards_of(body, head=head) == [11, 3]


def test_rewards_are_summed_without_those_that_are_none(rewards_of):
    assert rewards_of("return [None, 0.5]", ["number", "regex:.*"]) == [2, 1.5]
    assert rewards_of("return [None, numpy.nan]") == [None, None]


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        ("return [1, float('inf')]", "inf, which is not a finite number.*'three' to line 2"),
        ("return torch.ones(2) / 0", "inf, which is not a finite number"),
        ("return ['1', '0']", "'1', which is not a finite number"),
        ("return torch.ones(2, 1)", r"\[1.0\], which is not a finite number"),
        ("return [1]", "for 2 completions"),
        ("return 1.0", "for 2 completions"),
        ("pass", "returned None for 2 completions"),
        ("sys.exit(0)", "raised SystemExit"),
        ("return kwargs['answer']", "raised KeyError: 'answer'"),
        ("return kwargs['completions'][0][0]['content']", "The completions are texts"),
        ("return (", "SyntaxError"),
    ],
)
def test_a_bad_function_gets_a_clear_error(rewards_of, body, problem):
    with pytest.raises(JobError, match=problem):
        rewards_of(body)


def test_the_model_gets_the_errors_of_its_tools(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    source = "import sys\nasync def half(n): return 1 / n\ndef leave(): sys.exit('Bye')"
    (tmp_path / "own_tools.py").write_text(source)
    code = UserCode(str(tmp_path), [], ["own_tools.py:half", "own_tools.py:leave"])
    calls = [("half", '{"n": 2}'), ("half", '{"m": 2}'), ("half", "[2]"), ("other", "{}")]
    good, *bad = code.call_tools([*calls, ("half", '{"n": 0}'), ("leave", "{}")])
    del sys.modules["own_tools"]
    assert good == ("0.5", "")
    assert all("error" in json.loads(result) for result, _ in bad)
    assert [bool(warning) for _, warning in bad] == [False, False, False, True, True]


NOISY = """
import os
print("Loading")

def f(completions, trainer_state):
    import colorsys, neighbour
    print("Scoring")
    os.write(1, b"Below Python")
    if trainer_state.global_step:
        if os.fork() == 0:  # A worker outlives the crash.
            neighbour.time.sleep(600)
            os._exit(0)
        os._exit(3)
    return colorsys.rgb_to_hsv(1, 0, 0)[:2]
"""


@pytest.mark.processes
def test_a_function_may_print_crash_and_be_named_like_a_standard_module(tmp_path, capfd):
    (tmp_path / "colorsys.py").write_text(NOISY)
    (tmp_path / "neighbour.py").write_text("import time")
    with closing(UserProcess(str(tmp_path), ["colorsys.py:f"], [])) as process:
        assert process.call("rewards", RESPONSES, {"global_step": 0}) == [[[0, 1]], {}]
        assert "Scoring" in capfd.readouterr().err
        with pytest.raises(RewardError, match=r"3.*resume the run"):
            process.call("rewards", RESPONSES, {"global_step": 1})
