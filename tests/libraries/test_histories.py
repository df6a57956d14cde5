"""Any conversation that an application sends reaches the model whole, whatever its template."""

import importlib.util
import json
from pathlib import Path

import pytest

import coterie
from coterie.errors import JobError
from coterie.llm.chat.chat_prompt import render_prompt
from coterie.llm.chat.history import warn_once
from coterie.llm.generation import sampling
from coterie.llm.responses.chat_format import ChatFormat
from coterie.serving.loading.open import open_model
from tests.libraries import families, reciter
from tests.support.llm.histories import HISTORIES, SYSTEM, TOOLS, calls, response, texts, user
from tests.support.llm.responses import CHANNELS, FORMATS, SPECIAL, make_tokenizer, template

USUAL = template(FORMATS["tags"])
# Each condition stands for what real templates refuse.
REFUSALS = {
    "repeated role": "m.role != 'tool' and not loop.first and m.role == loop.previtem.role",
    "system": "m.role == 'system'",
    "greeting": "m.role == 'assistant' and (loop.first or loop.previtem.role == 'system')",
    "empty": "not m.content and not m.tool_calls",
    "interruption": "m.role == 'user' and not loop.first and loop.previtem.role == 'tool'",
    "two calls": "(m.tool_calls or []) | length > 1",
    "long id": "m.role == 'tool' and m.tool_call_id | length != 9",
    "result without name": "m.role == 'tool' and not m.name",
}
DESCRIPTIONS = (
    "{% macro type(t) %}{% if t != 'string' %}{{ type(t) }}{% endif %}{% endmacro %}"
    "{% for t in tools or [] %}{{ t.function.name + t.function.description }}"
    "{% for p in t.function.parameters.properties.values() %}{{ type(p.type) + p.description }}"
    "{% endfor %}{% endfor %}"
)


def refusing(*conditions):
    checks = "".join(
        f"{{% if {c} %}}{{{{ raise_exception('No') }}}}{{% endif %}}" for c in conditions
    )
    return "{% for m in messages %}" + checks + "{% endfor %}" + USUAL


TEMPLATES = {
    "everything": refusing(*REFUSALS.values()),
    "channels": CHANNELS,
    "descriptions": template(FORMATS["tags"], head=DESCRIPTIONS),
    "ignored system": USUAL.replace("in messages", "in messages if m.role != 'system'"),
    "reciter": reciter.TEMPLATE,
    "families": families.CHAT_TEMPLATE,
    "none": None,
    **{name: refusing(condition) for name, condition in REFUSALS.items()},
    **{name: template(call) for name, call in FORMATS.items()},
}


def prompt_of(source, messages, tools=None, **options):
    tokenizer = make_tokenizer(source)
    return tokenizer.decode(ChatFormat(tokenizer, ()).request(messages, tools, **options).prompt)


def check_all_histories(tokenizer):
    found = ChatFormat(tokenizer, ())
    for name, (messages, offered) in HISTORIES.items():
        tools = offered if found.calls else None
        prompt = found.request(messages, tools).prompt
        assert [each for each in texts(messages) if each not in tokenizer.decode(prompt)] == [], (
            name
        )
        try:
            unchanged = render_prompt(tokenizer, *found.conversation(messages, tools))
        except JobError:
            continue
        if all(each in tokenizer.decode(unchanged) for each in texts(messages)):
            assert [*prompt] == unchanged, name
    begun = found.request([user("A"), response("B")], None, continues=True)
    assert tokenizer.decode(begun.prompt).endswith("SeenB")


@pytest.mark.slow
@pytest.mark.parametrize("source", TEMPLATES.values(), ids=TEMPLATES)
def test_nothing_is_lost_and_what_a_template_accepts_keeps_its_tokens(source):
    check_all_histories(make_tokenizer(source))


@pytest.mark.slow
def test_the_same_holds_for_the_templates_of_real_models():
    folder = Path(importlib.util.find_spec("trl").origin).with_name("chat_templates")
    paths = [each for each in folder.glob("*.jinja") if "training" not in each.name]
    assert paths
    for path in paths:
        tokenizer = make_tokenizer(path.read_text(encoding="utf-8"))
        tokenizer.bos_token = SPECIAL[1]
        check_all_histories(tokenizer)


def test_only_the_repairs_that_a_template_demands_are_made():
    prompt = prompt_of(TEMPLATES["system"], [SYSTEM, user("A"), user("B"), *calls("a", "b")], TOOLS)
    assert "user:SeenRules\n\nSeenA<end><start>user:SeenB<end>" in prompt
    assert "</call><call>" in prompt


@pytest.mark.parametrize("refusal", ["system", "interruption", "greeting"])
def test_calls_keep_their_format_if_another_repair_is_enough(refusal):
    messages = [SYSTEM, response("A"), user("B"), *calls("a"), user("C")]
    assert "</call>" in prompt_of(TEMPLATES[refusal], messages)


def test_each_separated_call_is_followed_by_its_result():
    prompt = prompt_of(CHANNELS, [user("A"), *calls("a", "b")], TOOLS)
    assert texts(prompt) == ["SeenA", "SeenCalla", "SeenResulta", "SeenCallb", "SeenResultb"]


def test_what_no_repair_can_show_is_reported(caplog):
    warn_once.cache_clear()
    request, result = calls("a")
    prompt_of(CHANNELS, [user("A"), {**request, "content": "Wait."}, result], TOOLS)
    assert "leaves out the text before a tool call" in caplog.text


@pytest.mark.parametrize("shown", ["", "{{ m.name }}"])
def test_a_speaker_whom_the_template_does_not_name_is_reported(caplog, shown):
    warn_once.cache_clear()
    source = USUAL.replace("{{ m.role }}", "{{ m.role }}" + shown)
    prompt = prompt_of(source, [{**user("A"), "name": "Bo"}])
    assert prompt.count("user") == 1
    assert ("leaves out the `name`" in caplog.text) == (not shown)


def test_an_earlier_refusal_is_the_text_of_its_response():
    refusal = {"role": "assistant", "content": None, "refusal": "SeenB"}
    assert texts(prompt_of(USUAL, [user("A"), refusal, user("C")])) == ["SeenA", "SeenB", "SeenC"]


def test_a_folded_system_message_cannot_spell_the_markers_of_calls():
    tokenizer = make_tokenizer(TEMPLATES["system"])
    request = ChatFormat(tokenizer, ()).request([{**SYSTEM, "content": "<call>"}, user("A")], None)
    assert tokenizer.convert_tokens_to_ids("<call>") not in request.prompt


@pytest.mark.parametrize("opening", ["", "<think>\n", "<think>\n</think>"])
@pytest.mark.parametrize("begun", [{"content": "<think>Hm"}, {"reasoning_content": "Hm"}])
def test_a_thought_is_continued_whatever_the_prompt_ends_with(opening, begun):
    messages = [user("A"), {"role": "assistant", **begun}]
    prompt = prompt_of(template(opening=opening), messages, continues=True)
    assert prompt.endswith("assistant:<think>\nHm")


def test_an_answer_is_continued_after_the_thought_that_the_prompt_opens():
    prompt = prompt_of(template(opening="<think>\n"), [user("A"), response("B")], continues=True)
    assert prompt.endswith("</think>\n\nSeenB")
    begun = {"role": "assistant", "content": "Hm\n</think>\n\nIt "}
    prompt = prompt_of(template(opening="<think>\n"), [user("A"), begun], continues=True)
    assert prompt.endswith("assistant:<think>\nHm\n</think>\n\nIt ")


@pytest.mark.parametrize(
    ("begun", "kept"),
    [("It is ", "It is"), ("1.\n", "1.\n"), ("if a:\n   ", "if a:\n   "), ("在哪\ufffd", "在哪")],
)
def test_the_model_writes_a_trimmed_space_and_a_broken_character_again(begun, kept):
    source = USUAL.replace("m.content", "(m.content | trim)")
    prompt = prompt_of(source, [user("A"), {"role": "assistant", "content": begun}], continues=True)
    assert prompt.endswith(kept)


def test_the_space_that_ends_a_request_is_not_repeated(tmp_path, monkeypatch):
    model = open_model(reciter.save_reciter(tmp_path / "tiny"), device="cpu")
    model.tokenizer.chat_template = USUAL.replace("m.content", "(m.content | trim)")
    tokens = [*model.tokenize(" Paris"), *model.end_tokens]
    monkeypatch.setattr(sampling, "sample", lambda _, __, seen, n: tokens[len(seen) - n])
    messages = [user("A"), {"role": "assistant", "content": "It is "}]
    request = model.chat_request(messages, continues=True)
    (outputs,) = model.run_requests([request])
    assert model.parse(request, outputs).text == "Paris"
    assert model.reader(request, separates_reasoning=True).read(outputs).text == "Paris"


def test_generate_fits_and_continues_a_conversation_within_its_context(tmp_path):
    folder = reciter.save_reciter(tmp_path / "tiny")
    messages = [user("A"), SYSTEM, {"role": "assistant", "content": "{"}]
    assert coterie.generate(folder, messages, device="cpu") == '"city": "Paris"}'
    with pytest.raises(JobError, match="maximum context length is 20 tokens"):
        coterie.generate(folder, messages, device="cpu", context=20)


def test_predict_fits_a_conversation(tmp_path):
    folder = reciter.save_reciter(tmp_path / "tiny")
    (path := tmp_path / "chats.jsonl").write_text(json.dumps({"messages": [user("A"), SYSTEM]}))
    (prediction,) = coterie.predict(folder, path, device="cpu")
    assert reciter.ANSWER in prediction["output"]
