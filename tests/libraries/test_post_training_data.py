"""Pairs, prompts and the turns of tools become the tokens that a chat template gives."""

from __future__ import annotations

import json
import sys

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.language_model import LanguageModelSpec
from coterie.config.post_training import OnlineSpec
from coterie.errors import JobError
from coterie.llm.chat.chat_template import ChatTemplate
from coterie.llm.chat.escaped_text import encode
from coterie.llm.post_training.episodes import Dialogue, Episode
from coterie.llm.post_training.pairs import load_pairs
from coterie.llm.post_training.prompts import Prompt, load_prompts
from coterie.llm.post_training.user_code import UserCode
from tests.support.llm import responses
from tests.support.llm.chats import CHATML, byte_tokenizer, trained, write
from tests.support.llm.post_training import REWARDS, save_model
from tests.support.llm.responses import ASK, CALL, FORMATS, TOOLS

PAIR = {"prompt": "Q", "chosen": "Good", "rejected": "Bad"}
NUMBER = {"rewards": ["number"]}
ONLY_ONE = "{{ raise_exception('One call at once') if loop.index > 1 else '' }}"


def spec_of(path, data_version=4, **keys):
    return LanguageModelSpec(
        model="base", train=path.name, validation=0, data_version=data_version, **keys
    )


def pairs_of(folder, *records, max_length=64, **keys):
    spec, tokenizer = spec_of(write(folder, *records), dpo={}, **keys), byte_tokenizer()
    pairs = load_pairs(spec, folder, tokenizer, max_length, ())
    texts = [[trained(tokenizer, each) for side in pair for each in side] for pair in pairs.train]
    return texts, " ".join(pairs.notes)


def prompts_of(path, template=CHATML, grpo=NUMBER):
    tokenizer = byte_tokenizer(template)
    prompts = load_prompts(spec_of(path, grpo=grpo, lora=2), path.parent, tokenizer, 64)
    return [tokenizer.decode(each.tokens) for each in prompts.train], " ".join(prompts.notes)


@pytest.mark.slow
def test_every_pair_that_is_left_out_is_reported(tmp_path):
    alike = {"chosen": "a" * 70, "rejected": "a" * 70 + "b"}
    changes = [
        {},
        {"rejected": ""},
        {"chosen": " "},
        {"chosen": "Bad"},
        {"prompt": "Q" * 70},
        alike,
    ]
    texts, notes = pairs_of(tmp_path, *(PAIR | each for each in changes))
    assert texts == [["Good<end>", "Bad<end>"]]
    assert "Skipped 5 pairs" in notes
    with pytest.raises(JobError, match=r"No record is left.*Skipped 1 pairs"):
        pairs_of(tmp_path, PAIR | {"chosen": None})


def test_each_of_several_rejected_responses_makes_a_pair(tmp_path):
    messages = [{"role": "assistant", "content": text} for text in ("Bad", "Worse")]
    whole = {"messages": [ASK, {"role": "assistant", "content": "Good"}]}
    for several in (["Bad", "Worse"], messages, json.dumps(messages), [[m] for m in messages]):
        for record in (PAIR | {"rejected": several}, whole | {"rejected_response": several}):
            texts, notes = pairs_of(tmp_path, record)
            assert texts == [["Good<end>", "Bad<end>"], ["Good<end>", "Worse<end>"]]
            assert "Each of several rejected responses" in notes
    assert len(pairs_of(tmp_path, PAIR | {"rejected": '["a", "b"]'})[0]) == 1
    assert len(pairs_of(tmp_path, PAIR | {"rejected": messages}, data_version=3)[0]) == 1
    with pytest.raises(JobError, match="several chosen responses"):
        pairs_of(tmp_path, PAIR | {"chosen": messages})


def test_texts_without_a_prompt_are_trained_from_where_they_differ(tmp_path):
    records = [
        {"chosen": f"It is {a}", "rejected": f"It is {b}"} for a, b in ("12", ("3", "34567"))
    ]
    texts, notes = pairs_of(tmp_path, *records, max_length=10)
    assert texts == [["1<eos>", "2<eos>"], ["<eos>", "456"]]
    assert "without the chat template: line 1, line 2" in notes
    assert "Truncated to 10 tokens: line 2" in notes


def test_prompts_report_what_the_model_does_not_see(tmp_path):
    record = {"question": "Q", "passage": "P", "answer": 1}
    path = write(tmp_path, record, record | {"question": "Q" * 64}, {"text": "T"})
    texts, notes = prompts_of(path)
    assert texts == ["<start>user\nQ<end>\n<start>assistant\n", "T"]
    assert all(each in notes for each in ("Skipped 1 prompts", ": passage.", "prompt=text"))
    assert "passage" not in prompts_of(path, grpo={"rewards": ["own.py:f"]})[1]
    assert "training: passage, answer." in prompts_of(path, grpo={"rewards": ["regex:a"]})[1]
    assert prompts_of(path, template=None)[0] == ["User: Q\n\nAssistant:", "T"]


def test_the_command_trains_on_pairs_in_named_columns(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(tmp_path / "base")
    write(tmp_path, *({"task": f"{n}?", "a": "Good", "b": "Bad"} for n in range(3)))
    options = "--columns", "prompt=task,chosen=a,rejected=b", "--dry-run"
    result = CliRunner().invoke(app, ["finetune", "base", "chats.jsonl", *options])
    assert "Objective: DPO" in result.output


def test_a_text_file_is_not_taken_for_one_prompt(tmp_path):
    (path := tmp_path / "prompts.txt").write_text("What is 1 + 1?\nWhat is 2 + 2?\n")
    with pytest.raises(JobError, match="where each prompt ends"):
        prompts_of(path)


def test_a_tool_without_a_description_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    (tmp_path / "bare_tool.py").write_text("def f(n): pass")
    with pytest.raises(JobError, match="type hints"):
        UserCode(str(tmp_path), [], ["bare_tool.py:f"]).tool_schemas()


def after_calls(source, calls):
    """Return the tokenizer, a dialogue, and an episode in which the model has written calls."""
    tokenizer = responses.make_tokenizer(source)
    template = ChatTemplate(responses.make_tokenizer(source.replace(ONLY_ONE, "")))
    prompt, message = template.prompt([ASK], TOOLS), {"role": "assistant", "content": ""}
    turn = template.text([ASK, message | {"tool_calls": calls}], TOOLS, False).removeprefix(prompt)
    dialogue = Dialogue(tokenizer, {tokenizer.eos_token_id}, OnlineSpec(), 1000, TOOLS)
    episode = Episode(Prompt("line 1", tuple(encode(tokenizer, prompt)), [ASK], {}), 0)
    dialogue.add_turn(episode, tokens := encode(tokenizer, turn), [0.0] * len(tokens))
    return tokenizer, dialogue, episode


@pytest.mark.parametrize(
    "source", [*map(responses.template, FORMATS.values()), responses.CHANNELS], ids=[*FORMATS, ""]
)
def test_a_result_follows_a_call_as_the_template_writes_it(source):
    arguments = {"line": 3, "text": "CoterieResult"}
    call = CALL | {"function": {"name": "put", "arguments": arguments}}
    tokenizer, dialogue, episode = after_calls(source, [call])
    assert [*episode.calls] == [("put", json.dumps(arguments))]
    own = tokenizer.decode(episode.tokens)
    dialogue.add_results(episode, ["Done"])
    messages = [ASK, episode.messages[0] | {"tool_calls": [call]}, episode.messages[1]]
    assert tokenizer.decode(episode.all_tokens) == ChatTemplate(tokenizer).prompt(messages, TOOLS)
    assert (trained(tokenizer, episode.example()), episode.is_finished) == (own, False)


@pytest.mark.parametrize(("check", "num_calls"), [("", 2), (ONLY_ONE, 0)])
def test_more_calls_than_the_template_allows_end_the_response(check, num_calls):
    *_, episode = after_calls(responses.template(check + FORMATS["tags"]), [CALL] * 2)
    assert len(episode.calls) == num_calls
    assert episode.is_finished == episode.is_cut_off == (num_calls == 0)


def test_rewards_get_the_numeric_columns_of_a_table_as_numbers(tmp_path):
    rows = ["prompt,answer,limit,weight,code,other", "A,1.50,3,1,007,1", "B,2,,-2.5e1,12,nan"]
    (path := tmp_path / "sheet.csv").write_text("\n".join(rows))
    spec = spec_of(path, grpo={"rewards": ["exact", "own.py:f"]}, lora=2)
    first, second = load_prompts(spec, tmp_path, byte_tokenizer(), 64).train
    assert repr([*first.columns.values()]) == "['A', 1.5, 3, 1.0, '007', '1']"
    assert repr([*second.columns.values()]) == "['B', 2.0, None, -25.0, '12', 'nan']"
    assert first.answer == "1.50"
    spec = spec_of(write(tmp_path, {"prompt": "A", "answer": "2"}), grpo=NUMBER, lora=2)
    assert load_prompts(spec, tmp_path, byte_tokenizer(), 64).train[0].columns["answer"] == "2"


@pytest.fixture
def dry_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(tmp_path / "base")

    def run(record, *options):
        write(tmp_path, record)
        return CliRunner().invoke(app, ["finetune", "base", "chats.jsonl", *options, "--dry-run"])

    return run


def test_a_dry_run_quotes_the_end_of_a_long_answer(dry_run):
    result = dry_run({"prompt": "Q", "answer": "Add them up. " * 5 + "#### 27"}, "--reward=number")
    assert "#### 27' and 'I do not know.'" in result.output


@pytest.mark.slow
def test_a_dry_run_loads_the_rewards_and_tools(dry_run, tmp_path):
    (tmp_path / "own.py").write_text("def score(completions): pass")
    for option, problem in ("--reward=own.py:scor", "score"), ("--tool=own.py:score", "type hints"):
        result = dry_run({"prompt": "Q"}, "--reward=regex:a", option)
        assert (result.exit_code, problem in result.output) == (2, True)
    assert not [*tmp_path.glob("*.yaml")]


@pytest.mark.slow
def test_a_dry_run_calls_each_reward_once(dry_run, tmp_path):
    source = "def size(completions, level):\n    return [level[0], len(completions[1])]"
    (tmp_path / "own.py").write_text(source)
    options = "--reward=own.py:size", "--reward=number"
    result = dry_run({"prompt": "Q", "answer": 7, "level": 3}, *options)
    assert "  size: 3 and 14\n  number: 1 and 0" in result.output
    result = dry_run({"prompt": "Q", "answer": 7}, *options)
    assert (result.exit_code, "'level'" in result.output) == (2, True)


@pytest.mark.slow
def test_a_dry_run_shows_the_prompt_with_its_tools(dry_run, tmp_path):
    save_model(tmp_path / "base", responses.template(FORMATS["tags"]))
    (tmp_path / "own.py").write_text(REWARDS)
    shown = dry_run({"prompt": "Q"}, "--reward=regex:a", "--tool=own.py:double", "--json").stdout
    assert "Double a number." in json.loads(shown)["example"][0]["text"]
    assert "--ignore" not in shown


def test_a_dry_run_shows_both_responses_of_a_pair(dry_run):
    chosen, _, rejected = dry_run(PAIR).output.partition("rejected response")
    assert "Good" in chosen
    assert "Bad" in rejected


def test_prompts_without_an_objective_lead_to_the_missing_option(dry_run):
    assert "--reward or --teacher" in dry_run({"prompt": "Q"}).output


@pytest.mark.slow
def test_exact_warns_of_answers_that_are_worked_solutions(dry_run):
    for answer in "3 + 4 = 7\n#### 7", r"We get $\boxed{7}$.":
        record = {"question": "Q", "answer": answer}
        assert "worked solution" in dry_run(record, "--reward=exact").output
        assert "worked solution" not in dry_run(record, "--reward=number").output
    assert "worked solution" not in dry_run(record | {"answer": "7"}, "--reward=exact").output
