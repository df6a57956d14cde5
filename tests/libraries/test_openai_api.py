"""The official client, the chat page and the commands talk to a tiny language model."""

from __future__ import annotations

import asyncio
import json
import threading
import time
import warnings
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app as cli
from coterie.llm.generation import engine, sampling
from coterie.serving import async_engine
from coterie.serving.http.access import Access
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.http.body import BodyReader
from coterie.serving.loading.open import open_model
from coterie.serving.replicas.front import FrontApp
from tests.support.asgi import answer_of, ask
from tests.support.failing_replicas import failing_replicas
from tests.support.http_server import serving

transformers = pytest.importorskip("transformers", reason="nox -s libraries installs it")
tokenizers = pytest.importorskip("tokenizers")
openai = pytest.importorskip("openai")

TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }};{% endfor %}"
    "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}"
    "{% for call in m.tool_calls %}<call>{{ call.function | tojson }}</call>{% endfor %}<end>"
    "{% endfor %}{% if add_generation_prompt %}a:{% endif %}"
)
CONTEXT, CHAT = 256, "/v1/chat/completions"
HELLO = [{"role": "user", "content": "Hello"}]
TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}]
CALL = '<call>{"name": "add", "arguments": {"a": 1}}</call>'


def byte_tokenizer():
    """Most of its tokens are parts of characters."""
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    core = tokenizers.Tokenizer(tokenizers.models.BPE({c: n for n, c in enumerate(letters)}, []))
    core.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = tokenizers.decoders.ByteLevel()
    special = {"eos_token": "<end>", "pad_token": "<end>", "extra_special_tokens": ["<call>"]}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=core, **special)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder, tokenizer = tmp_path_factory.mktemp("models") / "tiny", byte_tokenizer()
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(
        **sizes,
        vocab_size=len(tokenizer),
        num_hidden_layers=1,
        max_position_embeddings=CONTEXT,
        eos_token_id=tokenizer.eos_token_id,
        initializer_range=0.5,
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def model(folder):
    return open_model(folder, device="cpu")


@pytest.fixture(scope="module")
def client(folder):
    with serving(open_model(folder, device="cpu")) as (port, _):
        yield openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none", max_retries=0)


@pytest.fixture
def chat(client):
    return partial(client.chat.completions.create, model="tiny", messages=HELLO)


@pytest.fixture
def script(model, monkeypatch):
    """Makes the model say a text."""

    def say(text):
        tokens = model.tokenize(f"{text}<end>")
        monkeypatch.setattr(
            sampling, "sample", lambda _, __, seen, start: tokens[len(seen) - start]
        )

    return say


def reference(folder, prompt, num_tokens):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    module = transformers.AutoModelForCausalLM.from_pretrained(folder)
    ids = tokenizer(prompt, return_tensors="pt")["input_ids"]
    found = module.generate(
        ids, max_new_tokens=num_tokens, output_logits=True, return_dict_in_generate=True
    )
    text = tokenizer.decode(found.sequences[0, ids.shape[1] :], skip_special_tokens=True)
    return text, [float(each.log_softmax(1).max()) for each in found.logits]


def test_a_chat_is_what_transformers_generates(folder, client, chat):
    assert [each.id for each in client.models.list()] == [client.models.retrieve("tiny").id]
    text, logprobs = reference(folder, "u:Hello<end>a:", 8)
    found = chat(temperature=0, max_completion_tokens=8, logprobs=True, top_logprobs=2)
    (choice,) = found.choices
    assert (choice.message.content, choice.finish_reason) == (text, "length")
    assert [each.logprob for each in choice.logprobs.content] == pytest.approx(logprobs, abs=1e-4)
    assert {len(each.top_logprobs) for each in choice.logprobs.content} == {2}
    assert (found.usage.prompt_tokens, found.usage.completion_tokens) == (10, 8)
    type(found).model_validate(found.to_dict())


def test_a_stream_equals_the_whole_response(chat):
    options = {"seed": 3, "n": 2, "max_tokens": 20}
    whole = chat(**options)
    *chunks, last = chat(**options, stream=True, stream_options={"include_usage": True})
    texts = ["", ""]
    for chunk in chunks:
        type(chunk).model_validate(chunk.to_dict())
        texts[chunk.choices[0].index] += chunk.choices[0].delta.content or ""
    assert texts == [choice.message.content for choice in whole.choices]
    assert texts[0] != texts[1]
    assert (last.choices, last.usage.total_tokens) == ([], whole.usage.total_tokens)


def test_consecutive_seeds_share_no_choice(chat):
    responses = [chat(seed=seed, n=2, max_tokens=20) for seed in (1, 2)]
    assert len({choice.message.content for each in responses for choice in each.choices}) == 4


@pytest.mark.filterwarnings("ignore:deprecated")
def test_texts_and_token_ids_are_continued(folder, model, client, script):
    complete = partial(client.completions.create, model="owner/tiny", temperature=0, max_tokens=5)
    expected = [reference(folder, prompt, 5)[0] for prompt in ("One", "Two")]
    assert [each.text for each in complete(prompt=["One", "Two"]).choices] == expected
    chunks = complete(prompt=[*model.tokenize("One")], stream=True)
    assert "".join(chunk.choices[0].text for chunk in chunks) == expected[0]
    script("é1. 2")
    (choice,) = complete(prompt="One", stop=". ", logprobs=1).choices
    assert (choice.text, choice.finish_reason) == ("é1", "stop")
    assert choice.logprobs.text_offset[:3] == [0, 1, 1]


def test_tool_calls_make_a_round_trip(client, chat, script):
    script(f"So {CALL}{CALL}")
    with client.chat.completions.stream(model="tiny", messages=HELLO, tools=TOOLS) as stream:
        streamed = stream.get_final_completion()
    for (choice,) in (chat(tools=TOOLS).choices, streamed.choices):
        assert (choice.message.content, choice.finish_reason) == ("So", "tool_calls")
        calls = {each.id: each.function.arguments for each in choice.message.tool_calls}
        assert [*calls.values()] == ['{"a": 1}'] * 2
    message = chat(tools=TOOLS, parallel_tool_calls=False).choices[0].message
    (call,) = message.tool_calls
    script("It is 1.")
    messages = [*HELLO, message, {"role": "tool", "tool_call_id": call.id, "content": "1"}]
    assert chat(tools=TOOLS, messages=messages).choices[0].message.content == "It is 1."


@pytest.mark.parametrize(
    "given",
    [
        {"response_format": {"type": "yaml"}},
        {"tool_choice": "required"},
        {"temprature": 0},
        {"temperature": -1},
        {"max_tokens": 0},
        {"n": 1000},
        {"stop": ["."] * 99},
        {"logit_bias": {"99999": 1}},
        {"logit_bias": {"yes": 1}},
        {"top_logprobs": 2},
        {"tools": [{"type": "web_search"}]},
        {"messages": []},
        {"messages": [{"role": "user", "content": [{"type": "image_url"}]}]},
    ],
    ids=str,
)
def test_a_parameter_that_cannot_be_applied_is_refused(chat, given):
    with pytest.raises(openai.BadRequestError) as caught:
        chat(extra_body=given, stream=True)
    assert [caught.value.param] == [*given]


def test_errors_have_their_codes(client, chat):
    for length in (CONTEXT, 1 << 20):
        with pytest.raises(openai.BadRequestError) as caught:
            chat(messages=[{"role": "user", "content": "x" * length}])
        assert caught.value.code == "context_length_exceeded"
    with pytest.raises(openai.NotFoundError, match="serves 'tiny'") as caught:
        chat(model="gpt")
    assert caught.value.code == "model_not_found"
    with pytest.raises(openai.NotFoundError, match="sentence-transformers"):
        client.embeddings.create(model="tiny", input="Hello")
    assert chat(max_tokens=1, user="ann", stop=None, response_format={"type": "text"}).choices


def test_a_failure_ends_the_stream_with_an_error(chat, monkeypatch):
    monkeypatch.setattr(sampling.np, "isfinite", lambda value: False)
    with pytest.raises(openai.APIError, match="not finite"):
        list(chat(stream=True))


def test_released_routes_keep_their_form(folder, model):
    app, path = ServingApp(model), "/v1/models/tiny:predict"
    (text,) = answer_of(app, "POST", path, {"instances": ["Hello"]}).json["predictions"]
    assert text.startswith(reference(folder, "u:Hello<end>a:", 8)[0].rstrip("\ufffd"))
    logits = answer_of(app, "POST", path, {"instances": [[1, 2, 3]]}).json["predictions"]
    assert np.shape(logits) == (1, 3, len(model.tokenizer))
    refused = answer_of(app, "POST", path, {"instances": ["Hello"], "temperature": 1})
    assert (refused.status, "temperature" in refused.json["error"]) == (400, True)
    assert CHAT in answer_of(app, "GET", "/openapi.json").json["paths"]


def wait_until(is_true):
    deadline_s = time.monotonic() + 60
    while not is_true():
        assert time.monotonic() < deadline_s
        time.sleep(0.005)


def test_overload_is_refused_and_a_disconnect_stops_generation(folder, monkeypatch):
    monkeypatch.setattr("coterie.serving.http.server.HAND_OVER_S", 0)
    may_go_on = threading.Event()
    monkeypatch.setattr(sampling, "sample", lambda *_: may_go_on.wait(60) and 1)
    with serving(open_model(folder, device="cpu"), Limits(1, max_wait_s=0)) as (port, server):
        client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="-", max_retries=0)
        chat = partial(client.chat.completions.create, model="tiny", messages=HELLO, stream=True)
        thread = server._app.model.async_engine._thread
        with chat(), pytest.raises(openai.InternalServerError, match=r"503.*overloaded"):
            chat()
        wait_until(lambda: not thread.num_requests)
        may_go_on.set()
    assert thread.num_steps <= 1


def test_a_model_that_hangs_fails_its_requests_and_the_health_check(folder, monkeypatch):
    may_go_on, app = threading.Event(), ServingApp(open_model(folder, device="cpu"))
    monkeypatch.setattr(sampling, "sample", lambda *_: may_go_on.wait(60) and 1)
    monkeypatch.setattr(async_engine, "CHECK_S", 0.001)
    assert answer_of(app, "POST", CHAT, {"messages": HELLO}).status == 503
    assert answer_of(app, "GET", "/livez").status == 503
    may_go_on.set()


def test_a_replaced_model_ends_its_thread(folder, model):
    app = ServingApp(model)
    thread = app.model.async_engine._thread._thread
    app.replace_model(open_model(folder, device="cpu"))
    assert not thread.is_alive()


@pytest.mark.parametrize("is_streamed", [True, False])
def test_other_replicas_continue_a_response_exactly(folder, model, is_streamed):
    apps = {"own": ServingApp(model), "joined": ServingApp(open_model(folder))}
    body = {"messages": HELLO, "n": 2, "seed": 1, "max_tokens": 12, "presence_penalty": 1.0}
    body |= {"stream": is_streamed, "tools": TOOLS}

    def by_choice(response):
        lines = response.body.removesuffix(b"data: [DONE]\n\n").split(b"data: ")
        found = [json.loads(line) for line in lines if line]
        assert len({each["id"] for each in found}) == 1
        return sorted((c for each in found for c in each["choices"]), key=lambda c: c["index"])

    async def run():
        front = FrontApp("tiny", None, BodyReader(1 << 20, 1 << 20), Access())
        async with failing_replicas(apps, num_parts=2) as front.router:
            disturbed = await ask(front, "POST", CHAT, body)
        assert front.router.num_retries > 5
        return disturbed, await ask(apps["own"], "POST", CHAT, body)

    disturbed, undisturbed = asyncio.run(run())
    assert by_choice(disturbed) == by_choice(undisturbed)


def test_embeddings(tmp_path, monkeypatch):
    monkeypatch.setattr("coterie.serving.http.server.HAND_OVER_S", 0)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=300, max_position_embeddings=16, **sizes)
    transformers.BertModel(config).save_pretrained(folder := tmp_path / "bert")
    byte_tokenizer().save_pretrained(folder)
    kinds = {"Transformer": "", "Pooling": "pool"}
    modules = [{"type": f"sentence_transformers.{k}", "path": path} for k, path in kinds.items()]
    (folder / "modules.json").write_text(json.dumps(modules))
    (folder / "pool").mkdir()
    (folder / "pool" / "config.json").write_text("{}")
    model, texts = open_model(folder, device="cpu"), ["One", "And two"]
    expected = model.predict({"input": np.array(texts, object)})["sentence_embedding"]
    with serving(model) as (port, _):
        client = openai.OpenAI(base_url=f"http://127.0.0.1:{port}/v1", api_key="none")
        embed = partial(client.embeddings.create, model="bert", input=texts)
        for found in (embed(), embed(encoding_format="float")):
            assert np.allclose([each.embedding for each in found.data], expected, atol=1e-5)
            assert found.usage.prompt_tokens == 10
        for wrong in ({"input": "x" * 17}, {"input": [[1, 2]]}, {"dimensions": 4}):
            with pytest.raises(openai.BadRequestError):
                embed(**wrong)


def test_the_chat_command_keeps_what_fits_of_its_history(folder, script, monkeypatch):
    prompts, stream = [], engine.Engine.stream

    def record(self, request):
        prompts.append(self.tokenizer.decode(request.prompt))
        return stream(self, request)

    monkeypatch.setattr(engine.Engine, "stream", record)
    script(" Hi\x1b")
    lines = ["One", "", "Two", "x" * 170, "/clear", "Three", "/exit", "Four"]
    done = CliRunner().invoke(cli, ["chat", str(folder), "--system", "S"], "\n".join(lines))
    assert (done.exit_code, done.stdout) == (0, "Hi \n" * 4)
    assert prompts[1] == "s:S<end>u:One<end>a:Hi\x1b<end>u:Two<end>a:"
    assert ("One" in prompts[2], "Two" in prompts[2]) == (False, True)
    assert "forgets the 2 oldest messages" in done.stderr
    assert prompts[3] == "s:S<end>u:Three<end>a:"


def test_predict_applies_the_template_unless_told_otherwise(folder, tmp_path):
    (file := tmp_path / "questions.txt").write_text("Hello\n")
    for use, prompt in ((), "u:Hello<end>a:"), (("--use", "chat_template=false"), "Hello"):
        arguments = ["predict", str(folder), str(file), "--json", "--use", "max_tokens=6", *use]
        (found,) = json.loads(CliRunner().invoke(cli, arguments).stdout)["answers"]
        assert found == {"output": reference(folder, prompt, 6)[0], "finish_reason": "length"}


def test_the_length_limit_of_a_served_model_is_the_default_of_its_requests(folder):
    app = ServingApp(open_model(folder, device="cpu", use={"max_tokens": 3}))

    async def num_tokens(path, body):
        response = await ask(app, "POST", path, {**body, "ignore_eos": True})
        return response.json["usage"]["completion_tokens"]

    async def check():
        for path, body in (CHAT, {"messages": HELLO}), ("/v1/completions", {"prompt": "Hi"}):
            assert await num_tokens(path, body) == 3
            assert await num_tokens(path, {**body, "max_tokens": 5}) == 5

    asyncio.run(check())


@pytest.mark.parametrize("use", ["chat_template=false", "columns=[question]"])
def test_the_chat_command_refuses_settings_that_it_would_ignore(folder, use):
    done = CliRunner().invoke(cli, ["chat", str(folder), "Hi", "--use", use])
    assert done.exit_code != 0
    assert "Remove it from --use" in " ".join(done.stderr.split())


@pytest.mark.parametrize("gap", ["\n", "\n\n"])
def test_a_base_model_chats_with_the_plain_template(folder, script, gap):
    base = open_model(folder, device="cpu")
    base.tokenizer.chat_template = None
    script(f" Hi.{gap}User: Bye")
    (choice,) = answer_of(ServingApp(base), "POST", CHAT, {"messages": HELLO}).json["choices"]
    assert (choice["message"]["content"], choice["finish_reason"]) == ("Hi.", "stop")


def test_settings_that_the_engine_lacks_still_apply_to_predictions(folder):
    model, inputs = open_model(folder, use={"max_tokens": 4}), {"input": np.array(["Hi"], object)}
    allowed = model.tokenize("A")
    banned = [token for token in range(len(model.tokenizer)) if token not in allowed]
    model.module.generation_config.suppress_tokens = banned
    assert replace(model).predict(inputs)["output"].tolist() == ["AAAA"]  # A copy reads it anew.


def test_an_adapter_folder_opens_without_deprecation_warnings(folder, tmp_path, recwarn):
    peft = pytest.importorskip("peft")
    base = transformers.AutoModelForCausalLM.from_pretrained(folder)
    peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM")).save_pretrained(tmp_path)
    recwarn.clear()
    warnings.simplefilter("always")
    open_model(tmp_path, device="cpu")
    assert FutureWarning not in {each.category for each in recwarn}
