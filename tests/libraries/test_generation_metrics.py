"""The metrics of generation agree with what clients get."""

from __future__ import annotations

import asyncio

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp
from coterie.serving.http.body import BodyReader
from coterie.serving.loading.open import open_model
from coterie.serving.replicas.front import FrontApp
from tests.libraries.reciter import save_reciter
from tests.support.asgi import ask
from tests.support.failing_replicas import failing_replicas

CHAT = "/v1/chat/completions"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return save_reciter(tmp_path_factory.mktemp("models") / "reciter")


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
