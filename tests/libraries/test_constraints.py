"""Whatever a grammar allows is read back as valid JSON or valid calls, on every engine."""

import asyncio
import json
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from tokenizers import pre_tokenizers

from coterie.llm.constraints import schema as schemas
from coterie.llm.constraints.rules import OutputRules
from coterie.llm.constraints.string_formats import FORMATS
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.request import Constraint, InvalidRequest, Sampling
from coterie.llm.generation.sampling import sample_output
from coterie.llm.responses.cursor import TAG
from coterie.llm.responses.markup import Markup
from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp
from coterie.serving.http.body import BodyReader
from coterie.serving.loading.open import open_model
from coterie.serving.replicas.front import FrontApp
from tests.libraries.random_responses import (
    Everything,
    Formats,
    Generator,
    byte_level_tokenizer,
    is_valid,
    sentencepiece_tokenizer,
    tool,
)
from tests.libraries.vision_models import VISION_MODELS, picture, save_vision_model
from tests.support.asgi import ask
from tests.support.failing_replicas import failing_replicas
from tests.support.llm.constraints import (
    FINAL,
    MARKUPS,
    PERSON,
    closed,
    constrain,
    padded_model,
    requests_for,
)
from tests.support.llm.split_generation import Cluster, generate, in_turn
from tests.support.llm.split_generation import _small as _small

pytest.importorskip("llguidance")

TOOL_TEMPLATE = Path(__file__).parents[2] / "examples" / "20_fine_tuning" / "tool_template.jinja"
TOOLS = [tool("get", Everything.model_json_schema()), tool("get_all")]


CITY = [tool("go", closed(city={"enum": ["Rome"]}))]


def tokenizer_for(markup, kind):
    tags = sorted({*TAG.findall(repr(markup))})
    tags = [each for each in tags if not re.search(r"[ \\]", each)]
    return {
        "special": lambda: byte_level_tokenizer(special=tags),
        "added": lambda: sentencepiece_tokenizer(added=tags),
        "text": lambda: byte_level_tokenizer(words=tags),
    }[kind]()


def generator(name, rules, kind="special"):
    return Generator(tokenizer_for(MARKUPS[name], kind), MARKUPS[name], rules)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["special", "added", "text"])
@pytest.mark.parametrize("name", MARKUPS)
def test_random_responses_follow_the_rules(name, kind):
    rules = {
        "special": OutputRules(tools=TOOLS, requires_call=True),
        "added": OutputRules(tools=TOOLS, tool_name="get"),
        "text": OutputRules(PERSON, TOOLS, parallel_calls=False),
    }[kind]
    responses = generator(name, rules, kind)
    assert responses.check(range(3))
    is_json = '"pair": {' in responses.request.constraint.grammar
    assert is_json == (MARKUPS[name].calls.syntax == "json")


@pytest.mark.parametrize("kind", ["special", "text"])
def test_text_and_thoughts_are_free_but_a_call_that_starts_is_not(kind):
    accepts = generator("json", OutputRules(tools=CITY), kind).accepts
    call = '<call>\n{"name": "go", "arguments": {"city": "Rome"}}\n</call>'
    wrong = call.replace("Rome", "Lyon")
    for text in (
        "",
        "Any {text} < 3\n\n\n\n\n\n.",
        f"Wait.\n{call}",
        f"<think>{wrong}</think>{call}",
    ):
        assert accepts(text)
    for text in (wrong, f"Wait. {wrong}", "<call>", "<think>Hm", f"<think>Hm</think>{wrong}"):
        assert not accepts(text)


def test_a_thought_starts_only_if_the_model_prefers_it_to_prose():
    responses = generator("json", OutputRules(PERSON))
    mask = responses.vocabulary.matcher(responses.request.constraint).mask
    prose, thought, brace = responses.tokenizer.convert_tokens_to_ids(["W", "<think>", "{"])
    logits_V = np.zeros(len(responses.tokenizer), np.float32)
    for prose_logit, expected in (3, brace), (0, thought):
        logits_V[[prose, thought, brace]] = prose_logit, 2, 1
        assert sample_output(logits_V, Sampling(temperature=0), [], 0, None, mask).token == expected


def test_calls_without_a_marker_are_told_apart_from_json():
    call = '{"name": "go", "parameters": {"city": "Rome"}}'
    accepts = generator("unmarked", OutputRules(tools=CITY)).accepts
    assert all(map(accepts, [call, '{"name": "Ada"}', 'Use "go".']))
    assert not accepts('{"parameters": {"city": "Lyon"}, "name": "go"}')
    accepts = generator("unmarked", OutputRules(PERSON, CITY)).accepts
    assert all(map(accepts, [call, '{"name": "go", "age": 1}']))
    with pytest.raises(InvalidRequest, match="could be confused"):
        generator("unmarked", OutputRules({"type": "object"}, CITY))


def test_a_recipient_may_precede_or_follow_the_channel():
    accepts = generator("channels", OutputRules(tools=CITY, requires_call=True)).accepts
    assert accepts(' to=functions.go<|channel|>commentary json<|message|>{"city":"Rome"}')
    assert accepts('<|channel|>commentary to=functions.go json<|message|>{"city":"Rome"}')
    assert not accepts(f"{FINAL}No.")


def test_raw_strings_are_free_up_to_their_end_and_arguments_have_any_order():
    text = {"type": "string", "maxLength": 2000}
    tools = [tool("f", closed(a=text, b={"type": "array", "items": text}))]
    accepts = generator("xml", OutputRules(tools=tools, requires_call=True), "text").accepts

    def call(*pairs):
        tags = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in pairs)
        return f"</think><call>\n<function=f>\n{tags}</function>\n</call>"

    assert accepts(call(("b", "[]"), ("a", "  <p>\"x\" << '\\'</param>\n")))
    assert not accepts(call(("a", "x")))
    assert not accepts(call(("a", "x"), ("b", "[]"), ("a", "x")))
    assert not accepts(call(("a", "x"), ("b", '["</parameter></function>"]')))


def test_arguments_that_a_syntax_cannot_express_are_written_as_json():
    tools = [tool("f", closed(**{"a b": {"const": "</value>"}}))]
    (parsed,) = generator("keys", OutputRules(tools=tools, tool_name="f")).check([0])
    assert json.loads(parsed.calls[0].arguments) == {"a b": "</value>"}


@pytest.mark.parametrize("make", [byte_level_tokenizer, sentencepiece_tokenizer])
def test_a_schema_of_pydantic_gives_values_that_it_accepts(make):
    rules = OutputRules(Formats.model_json_schema())
    responses = Generator(make(added=["</think>"]), MARKUPS["xml"], rules).check(range(4))
    assert responses
    for parsed in responses:
        Formats.model_validate(json.loads(parsed.text) | {"price": 1})


def test_forced_text_survives_a_tokenizer_that_adds_a_space():
    tokenizer = byte_level_tokenizer()
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    assert Generator(tokenizer, Markup(), OutputRules(PERSON)).check([0])


@pytest.mark.parametrize("kind", ["integer", "number"])
def test_large_bounds_are_not_rounded_outwards(kind):
    def accepts(value, **bounds):
        rules = OutputRules({"type": kind, **bounds})
        return Generator(byte_level_tokenizer(), Markup(), rules).accepts(str(value))

    large = 1234567890123456789
    assert not accepts(large - 1, minimum=large, maximum=2 * large)
    assert accepts(large, minimum=-(2**63), maximum=2**63 - 1)
    assert accepts(-large, minimum=-1.7976931348623157e308, maximum=1.7976931348623157e308)


def test_whitespace_is_bounded():
    accepts = Generator(byte_level_tokenizer(), Markup(), OutputRules({"type": "object"})).accepts
    assert accepts(' {\n  "a": [\n    1\n  ]\n}')
    assert not any(map(accepts, ["{\n\n}", "{" + " " * 30 + "}", "\n" * 5 + "{}", "{} \n\n", "[]"]))


@pytest.mark.parametrize(
    ("name", "valid", "invalid"),
    [
        ("date", "2024-02-29", "2100-02-29"),
        ("date-time", "2025-12-31T23:59:59.5+01:00", "2025-04-31T00:00:00Z"),
        ("duration", "P1DT2H", "PT"),
        ("email", "a.b+c@mail.example.org", "a..b@example.org"),
        ("ipv6", "fe80::1", "1::2::3"),
        ("uri", "https://example.org:8080/a%20b?c=d#e", "https://a b"),
    ],
)
def test_formats(name, valid, invalid):
    assert re.fullmatch(FORMATS[name], valid)
    assert not re.fullmatch(FORMATS[name], invalid)


def chain(length, link):
    definitions = {str(n): link({"$ref": f"#/$defs/{n + 1}"}) for n in range(length)}
    return {"$ref": "#/$defs/0", "$defs": {**definitions, str(length): {"type": "object"}}}


def by_many_keys(value):
    return {"propertyNames": {"enum": [*"abcdefgh"]}, "additionalProperties": value}


REFUSED = {
    "`uniqueItems` at #/properties/a": closed(a={"type": "array", "uniqueItems": True}),
    "beyond 2**53": {"enum": [{"id": 1234567890123456789}]},
    "`not`": {"not": {"type": "string"}},
    "`minProperties`": {"type": "object", "minProperties": 2},
    "the format 'color'": {"type": "string", "format": "color"},
    "oneOf": {"oneOf": [{"type": "integer"}, {"minimum": 2}]},
    "look-around": {"type": "string", "pattern": "(?!a)"},
    "never fetched": {"$ref": "schemas/other.json"},
    "does not exist": {"$ref": "#/$defs/missing"},
    "only to itself": {"$ref": "#"},
    "`type` at # has an invalid value": {"type": "text"},
    "Unsatisfiable": {"type": "integer", "minimum": 2, "maximum": 1},
    "the limit is": {"description": "x" * schemas.MAX_SCHEMA_BYTES},
    "levels deep": chain(2000, lambda inner: {"items": inner}),
    "repeat too many": by_many_keys(by_many_keys(by_many_keys(by_many_keys(by_many_keys({}))))),
    "CPU time": chain(28, lambda inner: closed(**{k: {"type": "object", **inner} for k in "ab"})),
}


@pytest.fixture(scope="module")
def tokenizer():
    return byte_level_tokenizer()


@pytest.mark.parametrize("reason", REFUSED)
def test_what_cannot_be_enforced_is_refused(tokenizer, reason):
    with pytest.raises(InvalidRequest, match=re.escape(reason)) as caught:
        constrain(tokenizer, OutputRules(REFUSED[reason]))
    assert caught.value.parameter == "response_format"


def test_only_a_tool_that_is_not_strict_may_be_enforced_in_part(tokenizer, caplog):
    unique = REFUSED["`uniqueItems` at #/properties/a"]
    with pytest.raises(InvalidRequest, match=r"tool 'f' .* `uniqueItems`"):
        constrain(tokenizer, OutputRules(tools=[tool("f", unique)]))
    lax = [tool("f", unique, strict=False)]
    assert not constrain(tokenizer, OutputRules(tools=lax)).constraint
    assert constrain(tokenizer, OutputRules(tools=lax, requires_call=True)).constraint
    assert "Only the names and types" in caplog.text


def test_impossible_combinations_are_refused(tokenizer):
    with pytest.raises(InvalidRequest, match="no tool named 'stay'"):
        OutputRules(tools=CITY, tool_name="stay")
    with pytest.raises(InvalidRequest, match="no format for tool calls"):
        constrain(tokenizer, OutputRules(tools=CITY, requires_call=True), Markup())
    with pytest.raises(InvalidRequest, match="ignore_eos"):
        constrain(tokenizer, OutputRules(PERSON), ignore_eos=True)
    assert not constrain(tokenizer, OutputRules(tools=CITY), Markup()).constraint


def texts_of(outputs):
    joined = "".join(each.text + "\0" * (each.finish_reason == "stop") for each in outputs)
    return joined.split("\0")[:-1]


def test_another_engine_continues_a_response_after_any_token(tokenizer):
    engine, requests = Engine(padded_model(tokenizer), tokenizer), requests_for(tokenizer)
    texts = texts_of(generate(engine, requests))
    assert [is_valid(text, PERSON) for text in texts] == [True] * 3
    outputs = generate(engine, requests[:1])
    free = generate(engine, [replace(requests[0], constraint=None, max_tokens=1)])
    assert dict(outputs[0].top_logprobs) == pytest.approx(dict(free[0].top_logprobs))
    tokens = tuple(each.token for each in outputs)
    for num in range(1, len(tokens), 7):
        rest = generate(engine, [replace(requests[0], generated=tokens[:num])])
        assert tuple(each.token for each in rest) == tokens[num:]


def test_a_grammar_that_fails_ends_only_its_own_request(tokenizer):
    engine, requests = Engine(padded_model(tokenizer), tokenizer), requests_for(tokenizer)
    dead_end = replace(requests[0], constraint=Constraint('start: "a" loop\nloop: loop "b"'))
    outputs = generate(engine, [requests[0], dead_end])
    assert "cannot continue" in str(outputs[-1])
    assert any(getattr(each, "finish_reason", None) == "stop" for each in outputs)


@pytest.mark.slow
def test_a_split_model_continues_after_it_loses_the_stage_that_samples(tokenizer, tmp_path):
    padded_model(tokenizer).bfloat16().save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    requests = requests_for(tokenizer)
    expected = texts_of(generate(Engine(padded_model(tokenizer), tokenizer), requests))
    with Cluster(tmp_path, "abc").running(num_stages=3) as cluster:
        fault = {(cluster.keeper.plan.stages[-1].agent, "forward"): "dies"}
        on_step = in_turn((lambda num: num >= 30, lambda: cluster.faults.update(fault)))
        assert texts_of(generate(cluster.engine, requests, on_step)) == expected
        assert len(cluster.keeper.plan.stages) == 2


@pytest.mark.slow
def test_preempted_responses_keep_their_state(tokenizer, tmp_path):
    padded_model(tokenizer).bfloat16().save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    requests = [replace(r, prompt=(n,) * 124) for n, r in enumerate(requests_for(tokenizer))]
    with Cluster(tmp_path, "ab").running(num_stages=2) as cluster:
        (pipeline,) = cluster.engine.pipelines
        pipeline.cache_tokens, pipeline.batch_tokens = 384, 256
        texts = texts_of(generate(cluster.engine, requests))
    assert [is_valid(text, PERSON) for text in texts] == [True] * 3


def test_a_response_to_an_image_follows_its_schema(tmp_path):
    model = open_model(save_vision_model(next(iter(VISION_MODELS)), tmp_path / "model"))
    picture(0).save(tmp_path / "a.png")
    content = [{"type": "image", "image": "a.png"}, {"type": "text", "text": "Who?"}]
    request = model.chat_request([{"role": "user", "content": content}], folder=tmp_path)
    request = model.constrained(request, OutputRules(PERSON), model.markup(request))
    assert is_valid(model.engine.generate([replace(request, sampling=Sampling(seed=0))])[0], PERSON)


def test_replicas_continue_several_constrained_choices(tokenizer, tmp_path):
    padded_model(tokenizer).save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    (tmp_path / "chat_template.jinja").write_text(TOOL_TEMPLATE.read_text())
    app = ServingApp(open_model(tmp_path))
    body = {"messages": [{"role": "user", "content": "Who?"}], "n": 2, "seed": 0}
    body |= {"tools": [tool("f", PERSON)], "tool_choice": "required", "parallel_tool_calls": False}

    async def run():
        front = FrontApp("tiny", None, BodyReader(1 << 20, 1 << 20), Access())
        async with failing_replicas({"one": app, "other": app}, num_parts=25) as front.router:
            response = await ask(front, "POST", "/v1/chat/completions", body)
        assert front.router.num_retries > 2
        return json.loads(response.body)["choices"]

    calls = [call for each in asyncio.run(run()) for call in each["message"]["tool_calls"]]
    assert [is_valid(call["function"]["arguments"], PERSON) for call in calls] == [True] * 2
