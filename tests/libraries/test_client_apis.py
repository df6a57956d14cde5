"""Chat Completions, Responses, Messages and Completions, on a model with known responses.

tests/clients has the tests with real agent libraries.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from functools import partial

import pytest
import torch

from coterie.errors import JobError
from coterie.llm.chat.history import warn_once
from coterie.llm.generation import engine, sampling
from coterie.llm.generation.engine_thread import EngineThread
from coterie.serving.http.access import Access
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.http.body import BodyReader
from coterie.serving.http.generation.writer import Identity
from coterie.serving.loading.open import open_model
from coterie.serving.replicas.front import FrontApp
from tests.libraries.reciter import ANSWER, REPORT, THOUGHT, save_reciter, transformers
from tests.support.asgi import answer_of, ask
from tests.support.failing_replicas import failing_replicas
from tests.support.http_server import serving

openai = pytest.importorskip("openai")

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
COMPLETIONS = "/v1/completions"
HELLO = [{"role": "user", "content": "Hi"}]
BEGUN = [*HELLO, {"role": "assistant", "content": "It is"}]
SCHEMA = {
    "type": "object",
    "properties": {"city": {"enum": ["Paris"]}},
    "required": ["city"],
    "additionalProperties": False,
}
NAME, PARIS = "get_weather", {"city": "Paris"}
FUNCTION = {"name": NAME, "description": "Gets it.", "parameters": SCHEMA}
BODIES = {
    CHAT: {"messages": HELLO},
    RESPONSES: {"input": "Hi"},
    MESSAGES: {"messages": HELLO, "max_tokens": 200, "thinking": {"type": "adaptive"}},
}
TOOLS = {
    CHAT: [{"type": "function", "function": FUNCTION}],
    RESPONSES: [{"type": "function", **FUNCTION}],
    MESSAGES: [{"name": NAME, "description": "Gets it.", "input_schema": SCHEMA}],
}
CALL = f'<tool_call>{{"name": "{NAME}", "arguments": {{"city": "Paris"}}}}</tool_call>'
BROKEN_CALL = CALL.replace('"Paris"', '"Paris" oops')


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_reciter(tmp_path_factory.mktemp("models") / "tiny")


@pytest.fixture(scope="module")
def app(folder):
    return ServingApp(open_model(folder, device="cpu"))


@pytest.fixture(scope="module")
def client(folder):
    with serving(open_model(folder, device="cpu")) as (port, _):
        yield openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="-", max_retries=0)


@pytest.fixture
def post(app):
    return lambda path, **body: answer_of(app, "POST", path, BODIES.get(path, {}) | body)


@pytest.fixture
def script(app, monkeypatch):
    """Makes the model say a text."""

    def say(text):
        tokens = app.model.tokenize(f"{text}<|end|>")
        monkeypatch.setattr(sampling, "sample", lambda _, __, seen, n: tokens[len(seen) - n])

    return say


@pytest.fixture
def prompts(app, monkeypatch):
    """The texts of the prompts that the engine gets."""
    found, submit = [], EngineThread.submit

    def record(self, request, deliver):
        found.append(app.model.tokenizer.decode(request.prompt))
        return submit(self, request, deliver)

    monkeypatch.setattr(EngineThread, "submit", record)
    return found


def events_of(response):
    """The objects of a stream. One that has a type must be an event of that name."""
    found = []
    for lines in response.body.decode().removesuffix("data: [DONE]\n\n").split("\n\n")[:-1]:
        name, _, data = lines.partition("data: ")
        found.append(json.loads(data))
        assert name == (f"event: {found[-1]['type']}\n" if "type" in found[-1] else "")
    return found


def streamed_blocks(events):
    """Adds up the content of a Messages stream."""
    blocks = []
    for event in events:
        if event["type"] == "content_block_start":
            blocks.append(event["content_block"])
        assert event.get("index", len(blocks) - 1) == len(blocks) - 1
        if event["type"] == "content_block_delta":
            _, (field, text) = event["delta"].items()
            blocks[-1][field] = blocks[-1].get(field, "") + text
        if event["type"] == "content_block_stop" and "partial_json" in blocks[-1]:
            blocks[-1]["input"] = json.loads(blocks[-1].pop("partial_json"))
    return blocks


@pytest.fixture
def _same_identity(monkeypatch):
    monkeypatch.setattr(Identity, "draw", lambda seed: Identity("1", 2, 3))


@pytest.mark.parametrize(
    ("settings", "content", "reasoning"),
    [
        ({}, f"<think>{THOUGHT}</think>{ANSWER}", None),
        ({"reasoning_effort": "high"}, ANSWER, THOUGHT),
        ({"reasoning_effort": "none"}, ANSWER, None),
        ({"chat_template_kwargs": {"enable_thinking": False}}, ANSWER, None),
        ({"tools": TOOLS[CHAT], "tool_choice": "none"}, ANSWER, THOUGHT),
        ({"response_format": {"type": "json_object"}}, json.dumps(PARIS), THOUGHT),
    ],
    ids=str,
)
def test_thoughts_stay_in_the_text_only_of_a_plain_chat(post, settings, content, reasoning):
    message = post(CHAT, **settings).json["choices"][0]["message"]
    assert (message["content"], message.get("reasoning_content")) == (content, reasoning)
    deltas = [
        each["choices"][0]["delta"] for each in events_of(post(CHAT, **settings, stream=True))
    ]
    for name, text in ("content", content), ("reasoning_content", reasoning or ""):
        assert "".join(delta.get(name, "") for delta in deltas) == text


def test_the_arguments_of_a_call_are_streamed(client, script):
    script(CALL)
    chunks = [
        *client.chat.completions.create(
            model="tiny", messages=HELLO, tools=TOOLS[CHAT], stream=True
        )
    ]
    first, *pieces = (call for each in chunks for call in each.choices[0].delta.tool_calls or ())
    assert (first.function.name, len(first.id), len(pieces) > 3) == (NAME, 9, True)
    assert json.loads("".join(each.function.arguments for each in pieces)) == PARIS
    assert chunks[-1].choices[0].finish_reason == "tool_calls"


@pytest.mark.slow
@pytest.mark.usefixtures("_same_identity")
@pytest.mark.parametrize("text", [f"<think>Hm.</think>So.{CALL}{CALL}", CALL + BROKEN_CALL, ""])
def test_a_stream_equals_the_whole_response(client, post, script, text):
    script(text)
    request = {"model": "tiny", "input": "Hi", "tools": TOOLS[RESPONSES]}
    whole = post(RESPONSES, **request).json
    openai.types.responses.Response.model_validate(whole)
    with client.responses.stream(**request) as stream:
        numbers = [event.sequence_number for event in stream]
        assert len(stream.get_final_response().output) == len(whole["output"]) > 0
    assert numbers == [*range(len(numbers))]
    for event in client.responses.create(**request, stream=True):
        type(event).model_validate(event.to_dict())
    assert event.response.to_dict() == whole
    calls = [json.loads(item["arguments"]) for item in whole["output"] if "call_id" in item]

    whole = post(MESSAGES, tools=TOOLS[MESSAGES]).json
    events = events_of(post(MESSAGES, tools=TOOLS[MESSAGES], stream=True))
    assert streamed_blocks(events) == whole["content"] != []
    assert events[-2]["delta"]["stop_reason"] == ("tool_use" if calls else "end_turn")
    assert [b["input"] for b in whole["content"] if "input" in b] == calls == [PARIS] * len(calls)
    assert len(calls) == text.count(CALL)


def test_a_call_that_is_cut_off_anywhere_cannot_be_run(app, post, script):
    script(CALL)
    for max_tokens in range(1, app.model.tokenize(CALL).index(app.model.tokenize("}")[0]) + 1, 3):
        chunks = events_of(post(CHAT, tools=TOOLS[CHAT], max_tokens=max_tokens, stream=True))
        calls = [c for each in chunks for c in each["choices"][0]["delta"].get("tool_calls", ())]
        if calls:
            with pytest.raises(json.JSONDecodeError):  # Clients read empty arguments as an object.
                json.loads("".join(call["function"]["arguments"] for call in calls) or "{}")


def test_a_tool_of_messages_can_ask_for_unchecked_arguments(post, script):
    script(CALL)
    tools = [{**TOOLS[MESSAGES][0], "eager_input_streaming": True}]
    events = events_of(post(MESSAGES, tools=tools, stream=True))
    assert sum(event["type"] == "content_block_delta" for event in events) > 3
    assert streamed_blocks(events)[0]["input"] == PARIS


def test_all_apis_give_the_model_the_same_conversation(post, prompts):
    call = {"name": NAME, "arguments": json.dumps(PARIS)}
    turn = {"role": "assistant", "content": "So.", "reasoning_content": "Hm."}
    messages = [
        {"role": "system", "content": "One."},
        {"role": "developer", "content": "Two."},
        *HELLO,
        {**turn, "tool_calls": [{"id": "a", "function": call}, {"id": "b", "function": call}]},
        *({"role": "tool", "tool_call_id": each, "content": each} for each in "ab"),
    ]
    found = post(CHAT, messages=messages, tools=TOOLS[CHAT]).json
    assert found["choices"][0]["message"]["content"] == REPORT
    items = [
        *messages[1:3],
        {
            "type": "reasoning",
            "summary": [],
            "content": [{"type": "reasoning_text", "text": "Hm."}],
        },
        {
            "type": "message",
            "role": "assistant",
            "content": [{"type": "output_text", "text": "So."}],
        },
        *({"type": "function_call", "call_id": each, **call} for each in "ab"),
        *({"type": "function_call_output", "call_id": each, "output": each} for each in "ab"),
    ]
    post(RESPONSES, instructions="One.", input=items, tools=TOOLS[RESPONSES])
    blocks = [{"type": "thinking", "thinking": "Hm."}, {"type": "text", "text": "So."}]
    blocks += [{"type": "tool_use", "id": each, "name": NAME, "input": PARIS} for each in "ab"]
    results = [{"type": "tool_result", "tool_use_id": each, "content": each} for each in "ab"]
    turns = [*HELLO, {"role": "assistant", "content": blocks}, {"role": "user", "content": results}]
    body = {"system": "One.\n\nTwo.", "messages": turns, "tools": TOOLS[MESSAGES]}
    post(MESSAGES, **body)
    assert prompts == [prompts[0]] * 3
    assert "system:One.\n\nTwo.<|end|>" in prompts[0]
    counted = post(f"{MESSAGES}/count_tokens", **body).json
    assert counted == {"input_tokens": found["usage"]["prompt_tokens"]}


def test_a_conversation_goes_on_after_a_malformed_call(post, prompts):
    call = {"type": "function_call", "call_id": "a", "name": NAME, "arguments": '{"city'}
    result = {"type": "function_call_output", "call_id": "a", "output": "Error"}
    assert post(RESPONSES, input=[*HELLO, call, result]).status == 200
    assert "invalid_json" in prompts[0]


def test_all_apis_continue_the_last_response(post, prompts, script):
    script(" Paris.")
    assert post(CHAT, messages=BEGUN).json["choices"][0]["message"]["content"] == " Paris."
    assert post(RESPONSES, input=BEGUN).json["output"][0]["content"][0]["text"] == " Paris."
    assert post(MESSAGES, messages=BEGUN).json["content"] == [{"type": "text", "text": " Paris."}]
    assert {each.rpartition("<|start|>")[2] for each in prompts} == {"assistant<|answer|>It is"}


def test_an_incomplete_item_and_its_continuation_are_one_text(post, prompts, script):
    script("Paris")
    items = [*HELLO]
    for _ in range(3):
        items += post(RESPONSES, input=items, max_output_tokens=1).json["output"]
    first, second = (item["content"][0]["text"] for item in items[1:3])
    assert prompts[-1].endswith(first + second)


@pytest.mark.parametrize(
    "body", [{"continue_final_message": True}, {"add_generation_prompt": False}]
)
def test_only_a_response_can_be_continued(post, body):
    assert post(CHAT, **body).status == 400


def test_reasoning_without_an_answer_is_continued(post, script):
    script(" No.</think>Paris")
    begun = {"role": "assistant", "content": None, "reasoning_content": "Lyon?"}
    message = post(CHAT, messages=[*HELLO, begun]).json["choices"][0]["message"]
    assert (message["reasoning_content"], message["content"]) == (" No.", "Paris")


def test_a_request_can_ask_for_a_new_response_after_the_last(post, prompts):
    post(CHAT, messages=BEGUN, continue_final_message=False)
    post(CHAT, messages=BEGUN, add_generation_prompt=True)
    post(CHAT, messages=BEGUN, response_format={"type": "json_object"})
    post(RESPONSES, input=[*HELLO, {**BEGUN[1], "status": "completed"}])
    assert [each.endswith("It is<|end|><|start|>assistant<|answer|>") for each in prompts] == [
        True
    ] * 4


@pytest.mark.usefixtures("_same_identity")
@pytest.mark.parametrize(
    ("theirs", "ours"),
    [
        ({"cache_prompt": True, "max_tokens": -1, "mirostat": 0, "repeat_last_n": 64}, {}),
        ({"n_predict": 2, "max_tokens": 2, "n_cmpl": 2}, {"max_tokens": 2, "n": 2}),
        ({"think": False}, {"reasoning_effort": "none"}),
        (
            {"reasoning_format": "auto", "stop_sequences": ["Par"]},
            {"separate_reasoning": True, "stop": "Par"},
        ),
        ({"logit_bias": [[5, 100]], "num_predict": 1}, {"logit_bias": {"5": 100}, "max_tokens": 1}),
        ({"guided_json": SCHEMA}, {"response_format": {"type": "json_object", "schema": SCHEMA}}),
    ],
    ids=lambda value: str(value)[:30],
)
def test_the_parameters_of_other_servers_are_translated(post, theirs, ours):
    assert post(CHAT, **theirs).json["choices"] == post(CHAT, **ours).json["choices"]


def test_synonyms_must_agree(post):
    assert "differ" in post(CHAT, n_predict=2, max_tokens=3).json["error"]["message"]


def test_the_context_is_chosen_listed_and_named_in_errors(folder):
    app = ServingApp(open_model(folder, device="cpu"), Limits(context_tokens=100))
    assert answer_of(app, "GET", "/v1/models").json["data"][0]["max_model_len"] == 100
    assert answer_of(app, "GET", "/v1/models/tiny").json["context_length"] == 100
    error = answer_of(app, "POST", COMPLETIONS, {"prompt": "x" * 100}).json["error"]
    assert "100 tokens > 99 maximum. This model's maximum context length is 100" in error["message"]
    with pytest.raises(JobError, match="between 2 and 4096"):
        ServingApp(open_model(folder, device="cpu"), Limits(context_tokens=5000))


def test_memory_limits_the_context_once_and_for_all_replicas(folder, monkeypatch):
    def serve(**limits):
        return ServingApp(open_model(folder, device="cpu"), Limits(**limits))

    token_bytes = 2 * 2 * 8 * 4
    monkeypatch.setattr(engine, "free_bytes", lambda _: 4000 * token_bytes)
    app = serve()
    assert "1,000 of the model's 4,096 tokens" in app.model.context.describe(is_chosen=False)
    assert serve(context_tokens=1700).model.context.tokens == 1700
    with pytest.raises(JobError, match="set --context to 900 or less"):
        serve(context_tokens=1700, num_replicas=2)
    monkeypatch.setattr(engine, "free_bytes", lambda _: 1000 * token_bytes)
    app.replace_model(open_model(folder, device="cpu"))
    assert app.model.context.tokens == 1000


def test_a_front_lists_the_shortest_context_and_sends_long_prompts_to_a_longer_one(folder, app):
    small = ServingApp(open_model(folder, device="cpu"), Limits(context_tokens=50))

    async def run():
        front = FrontApp("tiny", None, BodyReader(1 << 20, 1 << 20), Access())
        async with failing_replicas({"large": app, "small": small}, num_parts=9) as front.router:
            front.router.context_tokens = {"large": 4096, "small": 50}
            body = {"prompt": "x" * 60, "max_tokens": 1}
            responses = await asyncio.gather(
                *(ask(front, "POST", COMPLETIONS, body) for _ in "abc")
            )
            assert [each.status for each in responses] == [200] * 3
            assert (await ask(front, "POST", COMPLETIONS, {"prompt": "x" * 5000})).status == 400
            assert (await ask(front, "GET", "/v1/models")).json["data"][0]["max_model_len"] == 50
            assert "http://localhost/v1" in (await ask(front, "GET", "/api/tags")).json["error"]
            assert (await ask(front, "GET", "/health")).status == 200

    asyncio.run(run())


def test_health_needs_no_token_and_clients_of_ollama_get_the_address(app):
    assert answer_of(ServingApp(app.model, access=Access("secret")), "GET", "/health").status == 200
    refused = answer_of(app, "POST", "/api/chat", {}, {b"host": b"localhost:81"})
    assert (refused.status, "http://localhost:81/v1" in refused.json["error"]) == (404, True)


def test_the_default_request_of_codex_is_answered(post, prompts, script, caplog):
    warn_once.cache_clear()
    script(CALL.replace(NAME, f"mcp__maps__{NAME}"))
    group = {"type": "namespace", "name": "mcp__maps", "tools": TOOLS[RESPONSES]}
    late = {"role": "developer", "content": [{"type": "input_text", "text": "Late."}]}
    body = {
        "instructions": "Code.",
        "input": [*HELLO, late],
        "tools": [{"type": "web_search"}, group],
        "include": ["reasoning.encrypted_content"],
        "reasoning": {"effort": "medium", "summary": "auto"},
        **{"store": False, "prompt_cache_key": "1", "client_metadata": {}},
    }
    (call,) = post(RESPONSES, **body, parallel_tool_calls=False).json["output"]
    assert (call["namespace"], call["name"]) == ("mcp__maps", NAME)
    result = {"type": "function_call_output", "call_id": call["call_id"], "output": "Sun"}
    post(RESPONSES, **body | {"input": [*HELLO, late, call, result]})
    assert (prompts[1].count(f"mcp__maps__{NAME}"), "user:Late." in prompts[1]) == (2, True)
    assert [caplog.text.count(each) for each in ("'web_search'", "only at the start")] == [1, 1]


@pytest.mark.parametrize(
    ("path", "settings"),
    [
        (CHAT, {"response_format": {"type": "json_schema", "json_schema": {"schema": SCHEMA}}}),
        (RESPONSES, {"text": {"format": {"type": "json_schema", "schema": SCHEMA}}}),
        (MESSAGES, {"output_config": {"format": {"type": "json_schema", "schema": SCHEMA}}}),
    ],
)
def test_typed_output_follows_the_thoughts(post, path, settings):
    body = post(path, **settings).body.decode()
    assert (THOUGHT in body, json.dumps(json.dumps(PARIS)) in body) == (True, True)


@pytest.mark.parametrize(
    ("path", "choice"),
    [
        (CHAT, "required"),
        (CHAT, {"type": "function", "function": {"name": NAME}}),
        (RESPONSES, {"type": "function", "name": NAME}),
        (RESPONSES, {"type": "allowed_tools", "mode": "required", "tools": [{"name": NAME}]}),
        (MESSAGES, {"type": "any"}),
        (MESSAGES, {"type": "tool", "name": NAME}),
    ],
    ids=str,
)
def test_a_call_can_be_required(post, path, choice):
    result = {"role": "tool", "content": "Sun"}  # The model would now report it.
    if path == MESSAGES:
        result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a"}]}
    body = {"input" if path == RESPONSES else "messages": [*HELLO, result]}
    found = post(path, **body, tools=TOOLS[path], tool_choice=choice).json
    assert NAME in json.dumps(found.get("choices") or found.get("output") or found["content"])


def test_a_model_without_a_tool_format_chats_unless_a_call_is_required(folder, caplog):
    warn_once.cache_clear()
    model = open_model(folder, device="cpu")
    model.tokenizer.chat_template = "{% for m in messages %}{{ m.content }}{% endfor %}<|report|>"
    post = partial(answer_of, ServingApp(model), "POST")
    with caplog.at_level(logging.WARNING):
        for path, body in BODIES.items():
            assert REPORT in post(path, {**body, "tools": TOOLS[path]}).body.decode()
    assert caplog.text.count("no format for tool calls") == 1
    refused = post(CHAT, {"messages": HELLO, "tools": TOOLS[CHAT], "tool_choice": "required"})
    assert (refused.status, refused.json["error"]["param"]) == (400, "tool_choice")


def test_responses_say_why_they_ended(post):
    found = post(RESPONSES, max_output_tokens=2, stream=True)
    assert events_of(found)[-1]["response"]["incomplete_details"] == {"reason": "max_output_tokens"}
    assert post(MESSAGES, max_tokens=2).json["stop_reason"] == "max_tokens"
    found = post(MESSAGES, thinking=None, stop_sequences=["Rome", "Par"]).json
    assert (found["stop_reason"], found["stop_sequence"]) == ("stop_sequence", "Par")
    assert found["content"] == [{"type": "text", "text": "It is "}]


@pytest.mark.parametrize(
    ("path", "given", "remedy"),
    [
        (RESPONSES, {"previous_response_id": "resp_1"}, "Send the whole conversation"),
        (RESPONSES, {"input": [{"type": "item_reference", "id": "1"}]}, "Send the whole"),
        (RESPONSES, {"background": True}, "Use `stream`"),
        (RESPONSES, {"input": []}, "one or more"),
        (RESPONSES, {"input": "x" * 5000}, "Shorten it"),
        (RESPONSES, {"input": [{"role": "user", "content": [{"file_id": "1"}]}]}, "data URL"),
        (RESPONSES, {"tools": [{"type": "function"}]}, "with a name"),
        (RESPONSES, {"tool_choice": {"type": "web_search"}}, "name a function"),
        (RESPONSES, {"reasoning": {"effort": "huge"}}, "`reasoning.effort`"),
        (RESPONSES, {"include": ["message.output_text.logprobs"]}, CHAT),
        (
            MESSAGES,
            {"messages": BEGUN, "tools": TOOLS[MESSAGES], "tool_choice": {"type": "any"}},
            "End the",
        ),
        (CHAT, {"typical_p": 0.5}, "Remove it"),
        (CHAT, {"cache_salt": "a"}, "Remove it"),
        (CHAT, {"repeat_last_n": 64, "repeat_penalty": 1.1}, "Remove it"),
        (MESSAGES, {"messages": [{"role": "user", "content": [{"type": "document"}]}]}, "Send"),
        (MESSAGES, {"max_tokens": None}, "max_tokens is missing"),
        (MESSAGES, {"stop_sequences": [""]}, "`stop_sequences`"),
        (MESSAGES, {"thinking": {"type": "enabled"}}, "budget_tokens"),
        (MESSAGES, {"thread": {"type": "create"}}, "Send the whole"),
        (COMPLETIONS, {"max_tokens": 0, "prompt": "a"}, "`echo`"),
        (COMPLETIONS, {"suffix": "b", "prompt": [1]}, "Send a text"),
        ("/detokenize", {"tokens": [-1]}, "from 0 to"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_a_refusal_has_the_form_of_its_api_and_a_remedy(post, path, given, remedy):
    refused = post(path, **given)
    error = refused.json["error"]
    assert (refused.status, error["type"]) == (400, "invalid_request_error")
    assert remedy in error["message"]
    if path == MESSAGES:
        assert refused.json["type"] == "error"
    else:
        assert error["param"].partition(".")[0] == next(iter(given))


def test_the_token_is_accepted_as_the_key_of_anthropic(app):
    post = partial(answer_of, ServingApp(app.model, access=Access("secret")), "POST", MESSAGES)
    assert post(BODIES[MESSAGES], {b"x-api-key": b"secret"}).status == 200
    refused = post(BODIES[MESSAGES], {b"x-api-key": b"other"})
    assert (refused.status, refused.json["error"]["type"]) == (401, "authentication_error")


def test_unknown_paths_have_errors_in_the_form_of_openai(app):
    remedies = {"/v1/responses/1": "stores no", "/chat/completions": "Add /v1", "/v1/models/a": ""}
    for path, remedy in remedies.items():
        assert remedy in answer_of(app, "GET", path).json["error"]["message"]
    assert isinstance(answer_of(app, "POST", "/v1/models/a:predict").json["error"], str)


def test_a_failure_ends_a_stream_with_an_error_event(client, post, monkeypatch):
    monkeypatch.setattr(sampling.np, "isfinite", lambda value: False)
    with pytest.raises(openai.APIError, match="not finite"):
        list(client.responses.create(model="tiny", input="Hi", stream=True))
    assert [each["sequence_number"] for each in events_of(post(RESPONSES, stream=True))] == [
        0,
        1,
        2,
    ]
    assert events_of(post(MESSAGES, stream=True))[-1]["error"]["type"] == "api_error"


@pytest.mark.parametrize("max_tokens", [0, 1])
def test_an_echo_scores_the_prompt_as_transformers_does(folder, post, max_tokens):
    ids = post("/tokenize", prompt="Où?<|act|>x").json["tokens"]
    assert post("/detokenize", tokens=ids).json == {"prompt": "Où?<|act|>x"}
    with torch.no_grad():
        logits_TV = transformers.AutoModelForCausalLM.from_pretrained(folder)(torch.tensor([ids]))[
            0
        ]
    logprobs_TV = logits_TV[0].log_softmax(1)
    # The model ends the text at once, and lm-eval counts on an entry for that token.
    expected = [*logprobs_TV[range(len(ids) - 1), ids[1:]], *[logprobs_TV[-1].max()] * max_tokens]
    for prompt in ids, "Où?<|act|>x":  # The second prompt is in the KV cache.
        found = post(COMPLETIONS, prompt=prompt, echo=True, logprobs=1, max_tokens=max_tokens).json
        (choice,) = found["choices"]
        assert (choice["text"], found["usage"]["completion_tokens"]) == ("Où?<|act|>x", max_tokens)
        assert choice["logprobs"]["token_logprobs"] == pytest.approx(
            [None, *map(float, expected)], abs=1e-3
        )
        assert choice["logprobs"]["text_offset"][:6] == [0, 1, 2, 2, 3, 10]


def test_an_editor_fills_a_gap(post, prompts):
    own = post(COMPLETIONS, prompt="return ", suffix="\n").json
    written = post(COMPLETIONS, prompt=prompts[0], stop=["<|fim_pad|>", "```"]).json
    assert prompts[0] == "<|fim_prefix|>return <|fim_suffix|>\n<|fim_middle|>"
    assert own["choices"][0]["text"] == written["choices"][0]["text"] == "a + b"


@pytest.mark.slow
@pytest.mark.usefixtures("_same_identity")
@pytest.mark.parametrize("path", [CHAT, RESPONSES, MESSAGES, COMPLETIONS])
def test_other_replicas_continue_a_stream_at_the_same_byte(app, script, path):
    script(f"<think>Hm.</think>So.{CALL}")
    if path == COMPLETIONS:
        body = {"prompt": "Hi", "echo": True, "logprobs": 0, "stream": True}
    else:
        body = {**BODIES[path], "tools": TOOLS[path], "stream": True}

    async def run():
        front = FrontApp("tiny", None, BodyReader(1 << 20, 1 << 20), Access())
        async with failing_replicas({"one": app, "other": app}, num_parts=5) as front.router:
            disturbed = await ask(front, "POST", path, body)
        assert front.router.num_retries > 2
        return disturbed, await ask(app, "POST", path, body)

    disturbed, undisturbed = asyncio.run(run())
    if path == COMPLETIONS:  # Rounding changes the log-probabilities.
        tokens = [
            [(c["logprobs"] or {}).get("tokens") for e in events_of(each) for c in e["choices"]]
            for each in (disturbed, undisturbed)
        ]
        assert tokens[0] == tokens[1]
    else:  # Comments keep the connection open if the retries take long.
        assert re.sub(rb"(?m)^:.*\n\n", b"", disturbed.body) == undisturbed.body
