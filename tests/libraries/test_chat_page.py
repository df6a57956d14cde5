"""The chat page and pages of other origins in a real browser, and the metrics of generation."""

from __future__ import annotations

import asyncio
import shutil

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coterie.llm.generation import sampling
from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp
from coterie.serving.http.body import BodyReader
from coterie.serving.loading.open import open_model
from coterie.serving.replicas.front import FrontApp
from tests.libraries.reciter import ANSWER, THOUGHT, save_reciter
from tests.support.asgi import SumModel, ask
from tests.support.failing_replicas import failing_replicas
from tests.support.http_server import serving

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
CHAT = "/v1/chat/completions"
MARKDOWN = (
    "# Plan\n\n**Bold** and `a < b`\n\n- one\n- two\n\n|a|b|\n|-|-|\n|1|2|\n\n"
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


@pytest.fixture
def page(monkeypatch):
    if not CHROMIUM:
        pytest.skip("needs chromium on PATH")
    monkeypatch.setattr("coterie.serving.http.server.HAND_OVER_S", 0)
    with pytest.importorskip("playwright.sync_api").sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--disable-gpu"])
        page = browser.new_page()
        page.set_default_timeout(120_000)
        yield page


def send(page, text):
    page.wait_for_function("() => document.title === 'reciter'")
    num_before = page.locator("article").count()
    page.fill("#message", text)
    page.press("#message", "Enter")
    page.wait_for_selector(f"article:nth-child({num_before + 2})[aria-busy=false]")
    return page.locator("article").last


@pytest.mark.slow
def test_the_page_folds_reasoning_and_survives_a_reload(folder, page):
    with serving(open_model(folder)) as (port, _):
        page.goto(f"http://127.0.0.1:{port}")
        send(page, "**Which** city?")
        page.reload()
        question, response = page.locator("article").all()
        assert question.inner_text() == "**Which** city?"
        assert response.inner_text().split("\n")[0] == "Reasoning"
        assert response.locator(".markdown").inner_text() == ANSWER
        assert THOUGHT not in response.inner_text()
        response.locator("summary").click()
        assert THOUGHT in response.inner_text()
        with page.expect_request(f"**{CHAT}") as sent:
            send(page, "Sure?")
        contents = [each["content"] for each in sent.value.post_data_json["messages"]]
        assert contents == ["**Which** city?", ANSWER, "Sure?"]
        page.click("#clear")
        page.reload()
        assert page.locator("article").count() == 0


@pytest.mark.slow
def test_the_page_renders_markdown_but_no_html(folder, page, monkeypatch):
    model, requested = open_model(folder), []
    tokens = model.tokenize(f"{MARKDOWN}<|end|>")
    monkeypatch.setattr(sampling, "sample", lambda _, __, seen, start: tokens[len(seen) - start])
    page.on("request", lambda request: requested.append(request.url))
    with serving(model) as (port, _):
        page.goto(f"http://127.0.0.1:{port}")
        shown = send(page, "Hi").locator(".markdown")
    texts = {tag: shown.locator(tag).all_inner_texts() for tag in ("strong", "li", "td", "pre")}
    assert texts == {"strong": ["Bold"], "li": ["one", "two"], "td": ["1", "2"]} | {
        "pre": ["<b>code</b>\n"]
    }
    assert "<img src=x onerror=alert(1)> [run](javascript:alert(1))" in shown.inner_text()
    assert shown.locator("img, b, script, a:not([href^=http])").count() == 0
    assert all(url.startswith(f"http://127.0.0.1:{port}/") for url in requested)


@pytest.mark.slow
def test_only_an_allowed_page_makes_the_model_generate(folder, page):
    with serving(SumModel()) as (other, _), serving(open_model(folder)) as (port, server):
        app, url = server._app, f"http://127.0.0.1:{port}{CHAT}"
        page.goto(f"http://127.0.0.1:{other}/healthz")
        assert page.evaluate(FETCH, [url, "cors"]) == "blocked"
        page.evaluate(FETCH, [url, "no-cors"])  # The browser sends this one without asking.
        assert app.figures.num_by_status == {403: 2}
        assert app.figures.generation.num_generated_tokens == 0
        app.access = Access().allowing([f"http://127.0.0.1:{other}"])
        assert "Paris" in page.evaluate(FETCH, [url, "cors"])


@pytest.mark.parametrize("has_replicas", [False, True])
def test_metrics_count_the_tokens_that_clients_get(folder, has_replicas):
    body = {"messages": [{"role": "user", "content": "A long question. " * 5}], "temperature": 0}

    async def measure(app):
        usages = [(await ask(app, "POST", CHAT, body)).json["usage"] for _ in range(2)]
        families = text_string_to_metric_families((await ask(app, "GET", "/metrics")).body.decode())
        return usages[0], {each.name: each.value for f in families for each in f.samples}

    async def run():
        app = ServingApp(open_model(folder))
        if not has_replicas:
            return await measure(app)
        front = FrontApp("reciter", None, BodyReader(1 << 20, 1 << 20), Access())
        async with failing_replicas({"own": app}, num_parts=1000) as front.router:
            return await measure(front)

    usage, metrics = asyncio.run(run())
    assert metrics["coterie_prompt_tokens_total"] == 2 * usage["prompt_tokens"]
    assert metrics["coterie_generated_tokens_total"] == 2 * usage["completion_tokens"]
    assert metrics["coterie_cached_tokens_total"] == (usage["prompt_tokens"] - 1) // 16 * 16
    assert metrics["coterie_first_token_seconds_count"] == 2
    assert metrics["coterie_waiting_requests"] == metrics["coterie_running_requests"] == 0
