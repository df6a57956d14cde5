"""The chat page and pages of other origins, in a real browser."""

# ruff: noqa: F811 (the fixtures are imported)

from __future__ import annotations

import threading

import pytest

from coterie.llm.generation import sampling
from coterie.serving.http.access import Access
from coterie.serving.loading.open import open_model
from tests.libraries.reciter import ANSWER, THOUGHT, save_reciter
from tests.support.asgi import SumModel
from tests.support.http_server import serving
from tests.support.served_pages import (  # noqa: F401
    PHONE,
    TOKEN,
    browser,
    enter_token,
    error_of,
    is_too_wide,
    page,
    shared_server,
    show,
    unreachable,
)

pytestmark = pytest.mark.processes
CHAT = "/v1/chat/completions"
MARKDOWN = (
    "# Plan\n\n**Bold** and `a < b`\n\n- one\n- two\n\n|a|b|\n|-|-:|\n|1|2|\n\n"
    "```html\n<b>code</b>\n```\n<img src=x onerror=alert(1)> [run](javascript:alert(1)) "
    "![picture](http://127.0.0.1:1/a.png) [site](https://example.invalid)"
)
FETCH = """async ([url, mode]) => {
  const body = JSON.stringify({messages: [{role: "user", content: "Hi"}], stream: true});
  const headers = mode === "cors" ? {"x-stainless-os": "?"} : {};
  return fetch(url, {method: "POST", mode, headers, body}).then(r => r.text(), () => "blocked");
}"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_reciter(tmp_path_factory.mktemp("models") / "reciter")


@pytest.fixture(scope="module")
def model(folder, shared_server):
    """The model with its engine, which all tests share."""
    app = shared_server[1]._app
    app.replace_model(open_model(folder))
    return app.model


@pytest.fixture
def hold(monkeypatch):
    """A function that makes the model wait after some tokens, until the returned event is set."""
    may_continue, sample = threading.Event(), sampling.sample

    def hold(num_tokens):
        def waiting(logits, settings, seen, start):
            assert len(seen) - start < num_tokens or may_continue.wait(100)
            return sample(logits, settings, seen, start)

        monkeypatch.setattr(sampling, "sample", waiting)
        return may_continue

    yield hold
    may_continue.set()


def start(page, text):
    """Send a message, and return the texts of the conversation that the server gets."""
    page.fill("#message", text)
    with page.expect_request(f"**{CHAT}") as sent:
        page.press("#message", "Enter")
    return [each["content"] for each in sent.value.post_data_json["messages"]]


def send(page, text):
    conversation = start(page, text)
    page.wait_for_selector("#send:enabled")
    return conversation


def reload(page):
    page.reload()
    page.wait_for_selector("h1:text-is('reciter')")


def stop(page):
    page.click("#stop")
    page.wait_for_selector("#send:enabled")


@pytest.mark.slow
def test_the_page_folds_reasoning_and_survives_a_reload(model, page, show):
    show(model)
    send(page, "**Which** city?")
    reload(page)
    question, response = page.locator("article").all()
    assert question.inner_text() == "**Which** city?"
    assert response.inner_text().split("\n")[0] == "Reasoning"
    assert response.locator(".markdown").inner_text() == ANSWER
    assert THOUGHT not in response.inner_text()
    response.locator("summary").click()
    assert THOUGHT in response.inner_text()
    assert send(page, "Sure?") == ["**Which** city?", ANSWER, "Sure?"]
    page.click("#clear")
    reload(page)
    assert page.locator("article").count() == 0


@pytest.mark.parametrize("interrupt", [stop, pytest.param(reload, marks=pytest.mark.slow)])
def test_nothing_typed_is_lost_before_the_first_token(model, page, show, hold, interrupt):
    show(model)
    may_continue = hold(0)
    start(page, "Which city?")
    page.fill("#message", "And why?")
    interrupt(page)
    assert page.input_value("#message") == "Which city?\n\nAnd why?"
    assert page.locator("article").count() == 0
    may_continue.set()
    assert send(page, "Hi") == ["Hi"]


@pytest.mark.slow
@pytest.mark.parametrize("interrupt", [stop, reload])
def test_a_reply_without_an_answer_is_not_sent_to_the_model(model, page, show, hold, interrupt):
    show(model)
    may_continue = hold(3)
    start(page, "Which city?")
    page.wait_for_selector("summary:visible")
    interrupt(page)
    assert page.locator("article").first.inner_text() == "Which city?"
    cause, consequence = page.text_content(".assistant small").split(" · ")
    assert cause == ("Stopped" if interrupt is stop else "Interrupted by a reload")
    assert "left out of the conversation" in consequence
    may_continue.set()
    assert send(page, "Hi") == ["Hi"]


@pytest.mark.slow
def test_a_reload_keeps_the_draft_the_settings_and_the_marks(model, page, show, hold):
    show(model)
    may_continue = hold(5)
    start(page, "Which city?")
    page.wait_for_selector(".markdown:has-text('It is')")
    stop(page)
    may_continue.set()
    page.click("#toggle")
    page.fill("#length", "5")
    assert send(page, "Again") == ["Which city?", "It is", "Again"]
    page.fill("#message", "A draft")
    page.fill("#system", "Be brief.")
    reload(page)
    stopped, cut = page.locator(".assistant small").all_text_contents()
    assert (stopped, cut.endswith("cut off at the length limit")) == ("Stopped", True)
    assert [page.input_value(each) for each in ("#message", "#system")] == ["A draft", "Be brief."]


@pytest.mark.slow
def test_a_double_click_on_send_does_not_stop_the_response(model, page, show, hold):
    page.set_viewport_size(PHONE)
    show(model)
    may_continue = hold(0)
    page.fill("#message", "Which city? " + "long" * 40)
    page.dblclick("#send")
    may_continue.set()
    page.wait_for_selector("#send:enabled")
    assert page.locator(".markdown").all_inner_texts() == [ANSWER]
    assert not is_too_wide(page)


@pytest.mark.slow
def test_a_lost_server_is_named_and_is_not_called_a_stop(model, page, show, hold):
    server = show(model)
    hold(5)
    start(page, "Which city?")
    page.wait_for_selector(".markdown:has-text('It is')")
    with unreachable(page, server):
        assert "is not responding. Check that `coterie serve` is running" in error_of(page)
        assert page.text_content(".assistant small") == "Interrupted by an error"
        send(page, "Hello?")
        assert "is not responding" in error_of(page)
        assert page.input_value("#message") == "Hello?"


@pytest.mark.slow
def test_a_wrong_token_and_a_wrong_setting_are_named(model, page, show):
    show(model, TOKEN)
    page.fill("#message", "Which city?")
    enter_token(page, "another-token")
    assert "The access token is wrong." in error_of(page)
    enter_token(page, TOKEN)
    page.wait_for_selector("[type=password]", state="hidden")
    reload(page)
    page.click("#toggle")
    page.locator("#temperature").press_sequentially(",7")
    send(page, page.input_value("#message"))
    assert "temperature" in error_of(page)
    assert page.input_value("#message") == "Which city?"


@pytest.mark.slow
def test_the_page_renders_markdown_but_no_html(model, page, show, monkeypatch):
    tokens = model.tokenize(f"{MARKDOWN}<|end|>")
    monkeypatch.setattr(sampling, "sample", lambda _, __, seen, start: tokens[len(seen) - start])
    requested = []
    page.on("request", lambda request: requested.append(request.url))
    show(model)
    send(page, "Hi")
    shown = page.locator(".markdown")
    texts = {tag: shown.locator(tag).all_inner_texts() for tag in ("strong", "li", "td", "pre")}
    assert texts == {"strong": ["Bold"], "li": ["one", "two"], "td": ["1", "2"]} | {
        "pre": ["<b>code</b>\n"]
    }
    assert "<img src=x onerror=alert(1)> [run](javascript:alert(1))" in shown.inner_text()
    assert shown.locator("img, b, script, a:not([href^=http])").count() == 0
    assert all(url.startswith(page.url) for url in requested)


@pytest.mark.slow
def test_only_an_allowed_page_makes_the_model_generate(folder, page, shared_server):
    with serving(SumModel()) as (other, _), serving(open_model(folder)) as (port, server):
        app, url = server._app, f"http://127.0.0.1:{port}{CHAT}"
        page.goto(f"http://127.0.0.1:{other}/healthz")
        assert page.evaluate(FETCH, [url, "cors"]) == "blocked"
        page.evaluate(FETCH, [url, "no-cors"])  # The browser sends this one without asking.
        assert app.figures.num_by_status == {403: 2}
        assert app.figures.generation.num_generated_tokens == 0
        app.access = Access().allowing([f"http://127.0.0.1:{other}"])
        assert "Paris" in page.evaluate(FETCH, [url, "cors"])
