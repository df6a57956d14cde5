"""A model's markup and reasoning settings are found by rendering, and every command uses them."""

import json
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.llm.chat.chat_prompt import render_prompt
from coterie.llm.chat.chat_template import ChatTemplate
from coterie.llm.chat.escaped_text import encode
from coterie.llm.chat.template_options import bind_options
from coterie.llm.generation.request import InvalidRequest, Request
from coterie.llm.generation.text import TextStream, as_outputs
from coterie.llm.responses.chat_format import ChatFormat
from coterie.llm.responses.parser import ResponseParser
from coterie.llm.responses.reader import ResponseReader
from coterie.serving.loading.open import open_model
from coterie.serving.models.conversation import Conversation
from tests.support.llm.responses import (
    ARGUMENTS,
    ASK,
    CALL,
    CHANNELS,
    FORMATS,
    SPECIAL,
    SWITCH,
    TOOLS,
    make_tokenizer,
    template,
    transformers,
)


def chat_format(source, added=()):
    tokenizer = make_tokenizer(source, added)
    return ChatFormat(tokenizer, [tokenizer.eos_token_id]), tokenizer


def read_back(source, message, added=(), stop=()):
    """Parse the tokens with which the template continues a prompt."""
    found, tokenizer = chat_format(source, added)
    messages, tools = found.conversation([ASK, {"role": "assistant", **message}], TOOLS)
    prompt = ChatTemplate(tokenizer).prompt(messages[:-1], tools)
    assert '"put"' in prompt
    response = ChatTemplate(tokenizer).text(messages, tools, False).removeprefix(prompt)
    request = Request(tuple(encode(tokenizer, prompt)), stop=stop)
    reader = ResponseReader(ResponseParser(found.markup(request), TOOLS), found.special_tokens)
    return reader.read(as_outputs(tokenizer, request, encode(tokenizer, response)[:-1]))


@pytest.mark.parametrize("source", [*map(template, FORMATS.values()), CHANNELS], ids=[*FORMATS, ""])
def test_what_a_template_writes_is_read_back(source):
    message = {"reasoning_content": "Yes.", "tool_calls": [CALL]}
    expected = ("Yes.", "", [("put", json.dumps(ARGUMENTS))])
    assert read_back(source, message) == expected
    assert read_back(source, message, stop=("putty", "\n!", "Yes.!")) == expected
    assert read_back(source, {"reasoning": "No.", "content": "Why?"}) == ("No.", "Why?", [])


def test_a_template_may_leave_out_the_tools_or_the_calls():
    message, calls = {"tool_calls": [CALL] * 2}, [("put", json.dumps(ARGUMENTS))] * 2
    assert read_back(template(FORMATS["fenced"], head=""), message).calls == calls
    for marker in "<|tool_call_start|>", "<tool_call>", "<|tool_call|>":
        assert read_back(template(), message, [marker]).calls == calls
    for source in template(), template("{{ f.name }}: {{ f.arguments.values() | join }}"):
        assert chat_format(source)[0].calls is None
    assert chat_format(template(head=""), ["<tool_call>"])[0].calls is None


@pytest.mark.parametrize("name", ["{{ call.id }}", "functions.{{ f.name }}:{{ loop.index0 }}"])
def test_a_template_may_name_a_call_by_a_numbered_id(name):
    source = template("<call>" + name + "<say>{{ f.arguments | tojson }}</call>")
    calls = [("put", json.dumps(ARGUMENTS))] * 3
    assert read_back(source, {"tool_calls": [CALL] * 3}).calls == calls


def test_a_template_may_write_calls_only_in_earlier_responses():
    source = template(FORMATS["tags"]).replace(
        "m.tool_calls or []", "not loop.last and m.tool_calls or []"
    )
    assert chat_format(source)[0].calls == chat_format(template(FORMATS["tags"]))[0].calls


def test_the_tag_of_listed_calls_is_a_token_only_before_a_real_call():
    tokenizer = make_tokenizer(template(), special=[*SPECIAL, "<|tool_call|>"])
    token = tokenizer.convert_tokens_to_ids("<|tool_call|>")
    found = ChatFormat(tokenizer, ())
    assert token in found.request([ASK, {"role": "assistant", "tool_calls": [CALL]}], TOOLS).prompt
    assert (
        token
        not in found.request([ASK, {"role": "assistant", "content": "<|tool_call|>"}], TOOLS).prompt
    )


def test_the_markers_of_calls_in_the_text_stay_tokens():
    tokenizer = make_tokenizer(template(), special=[*SPECIAL, "<|tool_call_start|>"])
    history = [ASK, {"role": "assistant", "tool_calls": [CALL]}, {"role": "tool", "content": "Ok"}]
    prompt = render_prompt(tokenizer, *ChatFormat(tokenizer, ()).conversation(history, TOOLS))
    assert tokenizer.convert_tokens_to_ids("<|tool_call_start|>") in prompt


def test_a_template_with_one_text_before_calls_gets_both_as_reasoning():
    message = {"reasoning": "Yes.", "content": "Wait.", "tool_calls": [CALL]}
    assert read_back(CHANNELS, message).reasoning == "Yes.\n\nWait."


@pytest.mark.parametrize(
    ("opening", "none", "minimal", "xhigh"),
    [
        ("", {}, {}, {}),
        (SWITCH, {"enable_thinking": False}, *[{"enable_thinking": True}] * 2),
        ("{{ '</think>' if hurry else '<think>' }}", {"hurry": True}, *[{"hurry": False}] * 2),
        ("Effort: {{ reasoning_effort }}", "low", "low", "high"),
        ("{{ {'none': 0, 'high': 1}[reasoning_effort or 'none'] + 1 }}", "none", "high", "high"),
        ("{{ 'Low' if reasoning_effort == 'low' else 'Max' }}", "low", "low", "max"),
    ],
)
def test_an_effort_becomes_the_closest_setting_of_the_template(opening, none, minimal, xhigh):
    found, _ = chat_format(template(opening=opening))
    expected = [
        {"reasoning_effort": e} if isinstance(e, str) else e for e in (none, minimal, xhigh)
    ]
    assert [found.options(each, None) for each in ("none", "minimal", "xhigh")] == expected
    assert found.options("high", {"enable_thinking": False}) == expected[0]
    assert found.options(None, {}) == {}


@pytest.mark.parametrize(
    "kwargs",
    [
        *({name: "x"} for name in ("chat_template", "messages", "conversation", "tools", "m")),
        *({name: False} for name in ("tokenize", "add_generation_prompt", "enable_thinkin")),
        *({"style": value} for value in ({"a": 1}, "x" * 5000)),
        {"eos_token": "x"},
        {"a b": True},
    ],
)
def test_a_request_sets_only_the_variables_of_the_template(kwargs):
    found, _ = chat_format(template(head="{{ style }}{{ eos_token }}"))
    assert found.options(None, {"style": "brief"}) == {"style": "brief"}
    with pytest.raises(InvalidRequest) as error:
        found.options(None, kwargs)
    assert error.value.parameter == "chat_template_kwargs"


def test_a_special_token_can_be_a_stop_string():
    tokenizer = make_tokenizer("")
    stream = TextStream(tokenizer, Request((0,), stop=("<next>", "start")))
    assert "".join(map(stream.add, encode(tokenizer, "a s<start>b<next>c"))) == "a sb"
    assert stream.stop == "<next>"


def save_reciter(folder, special=SPECIAL):
    """Save a model that thinks, and then answers."""
    chain = [":", "<think>", "Lyon? No.", "</think>", "Paris"]
    tokenizer = make_tokenizer(
        template(), [each for each in chain[1:] if each not in special], special
    )
    size, ids = len(tokenizer), tokenizer.convert_tokens_to_ids([*chain, "<end>"])
    sizes = {"intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.LlamaConfig(
        vocab_size=size, hidden_size=size, head_dim=8, eos_token_id=ids[-1], **sizes
    )
    model = transformers.LlamaForCausalLM(config).requires_grad_(False)
    for weight in (*model.model.layers.parameters(), model.lm_head.weight):
        weight.zero_()
    model.model.embed_tokens.weight.copy_(torch.eye(size))
    model.lm_head.weight[ids[1:], ids[:-1]] = 1
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


@pytest.fixture(scope="module")
def reciter(tmp_path_factory):
    return save_reciter(tmp_path_factory.mktemp("reciter"))


def run(*arguments):
    result = CliRunner().invoke(app, [*arguments])
    assert result.exit_code == 0, result.output
    return result


def test_commands_keep_visible_thoughts_unless_told_otherwise(reciter, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    whole, use = "<think>Lyon? No.</think>Paris", "--use=separate_reasoning=true"
    assert coterie.generate(reciter, "Go.") == run("chat", reciter, "Go.").stdout.strip() == whole
    shown = run("chat", reciter, "Go.", use)
    assert shown.stdout == "Paris\n"
    assert "Lyon? No." in shown.stderr
    fields = json.loads(run("chat", reciter, "Go.", use, "--json").stdout)
    assert (fields["response"], fields["reasoning"]) == ("Paris", "Lyon? No.")
    Path("in.jsonl").write_text(json.dumps({"messages": [ASK]}))
    run("predict", reciter, "in.jsonl", "--out=out.csv", use)
    lines = Path("out.csv").read_text().splitlines()
    assert lines == ["output,reasoning,finish_reason", "Paris,Lyon? No.,stop"]


def test_thoughts_without_visible_tags_are_never_a_part_of_the_answer(tmp_path):
    folder = save_reciter(tmp_path, [*SPECIAL, "<think>", "</think>"])
    assert coterie.generate(folder, "Go.") == "Paris"
    model = open_model(folder)
    model.module.generation_config.num_beams = 2
    assert model.respond([model.chat_request([ASK])]) == [("Lyon? No.", "Paris", [])]


def test_samples_of_a_run_do_not_join_thoughts_and_answers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = save_reciter("base", [*SPECIAL, "<think>", "</think>"])
    response = {"role": "assistant", "content": "Paris", "thinking": "Lyon? No."}
    Path("data.jsonl").write_text(json.dumps({"messages": [ASK, response]}))
    invoke = CliRunner().invoke
    trained = invoke(app, ["finetune", folder, "data.jsonl", "--name=run", "--steps=1"])
    [answer] = json.loads(invoke(app, ["predict", "run", "--json"]).stdout)["answers"]
    is_marked = "after     <think>Lyon? No.</think>Paris" in trained.output
    assert (answer["target"], answer["output"], is_marked) == ("Paris", "Paris", True)


def test_options_override_the_bound_ones_and_the_history_keeps_reasoning(reciter):
    model = open_model(reciter)
    bind_options(model.tokenizer, {"enable_thinking": False})
    for effort, state in (None, "closed"), ("low", "possible"), (None, "closed"):
        options = model.template_options(effort, None)
        request = model.chat_request([ASK], options=options)
        assert model.markup(request, options).thought_state == state
    conversation = Conversation.start(model, "")
    conversation.ask("Go.", model.sampling(), 9)
    conversation.add_response("Paris", "Lyon? No.")
    request, _ = conversation.ask("Sure?", model.sampling(), 9)
    assert "<think>\nLyon? No.\n</think>\n\nParis" in model.tokenizer.decode(request.prompt)
