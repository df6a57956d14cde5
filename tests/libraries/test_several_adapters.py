"""Adapters that share a base model respond as each of them does alone."""

import json
import re
import shutil
import subprocess
import sys
from dataclasses import replace
from queue import SimpleQueue

import numpy as np
import pytest
from typer.testing import CliRunner

from coterie.cli import app as cli
from coterie.errors import JobError
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.servers.application import open_application
from coterie.llm.generation import whole_model
from coterie.llm.generation.request import InvalidRequest, Request, Sampling
from coterie.serving import replacing
from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp
from coterie.serving.loading.open import open_model
from coterie.serving.models.model import served_models
from tests.support.desk import COTERIE
from tests.support.http_server import serving
from tests.support.llm.adapters import (
    NAMES,
    TEXT,
    check_same,
    openai,
    save_adapter,
    save_all,
    save_run,
    together,
)
from tests.support.llm.generation import run_together
from tests.support.llm.generation_paths import random_tokens
from tests.support.refusals import refusal

CHAT = {"messages": [{"role": "user", "content": "w3 w4"}], "max_tokens": 6, "temperature": 0}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return save_all(tmp_path_factory.mktemp("adapters"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "path", "is_optimized"),
    [("llama", "packed", True), ("llama", "packed", False), ("gemma2", "lockstep", True)],
)
def test_each_response_is_that_of_its_adapter_alone(
    tmp_path, kind, path, is_optimized, monkeypatch
):
    if not is_optimized:  # as on a GPU
        monkeypatch.setattr(whole_model, "_optimize_for_cpu", lambda *_, **__: None)
    models = served_models(together(save_all(tmp_path, kind)))
    engine = models[-1].engine
    assert (engine.path, engine.shares_passes) == (path, path == "packed")
    assert all(each.engine is engine and each.module is engine.module for each in models)
    requests = [
        Request(random_tokens(20, 0), Sampling(seed=0), 12, logprobs=0),
        Request(random_tokens(3, 1), Sampling(seed=1), 5, logprobs=0, prompt_logprobs=0),
    ]
    mixed = run_together(engine, [replace(r, adapter=name) for r in requests for name in NAMES])
    ids = {"input_ids": np.array([[3, 4, 5]])}
    for index, model in enumerate(models):
        alone = open_model(tmp_path / model.name)
        for found, expected in zip(mixed[index::4], alone.run_requests(requests), strict=True):
            check_same(found, expected)
        assert model.predict(ids)["output"] == pytest.approx(alone.predict(ids)["output"], abs=1e-3)
    assert len({outputs[0].logprob for outputs in mixed}) == len(mixed)


def test_adapters_share_passes_but_no_prefixes(root):
    engine, passes = together(root).engine, []
    request = Request(random_tokens(40, 0), max_tokens=1)
    cached = [
        next(engine.stream(replace(request, adapter=name))).num_cached_tokens for name in NAMES * 2
    ]
    assert cached == [0] * 4 + [32] * 4
    engine.module.register_forward_hook(lambda *_: passes.append(1))
    engine.generate(replace(request, adapter=name) for name in NAMES)
    assert len(passes) == 1
    with pytest.raises(InvalidRequest, match="no adapter ''"):
        engine.add(request)


def test_an_adapter_of_the_head_takes_turns(root):
    save_run(root / "head", {"rank": 2, "modules": ["lm_head"]})
    engine = together(root, ["head", "sales"]).engine
    request = Request(random_tokens(5, 0), Sampling(seed=0), 3, logprobs=0)
    found, _ = run_together(engine, [replace(request, adapter=n) for n in ("head", "sales")])
    assert not engine.shares_passes
    check_same(found, open_model(root / "head").run_requests([request])[0])


def test_clients_choose_by_name(root):
    with serving(together(root)) as (port, _):
        url = f"http://127.0.0.1:{port}"
        client = openai.OpenAI(base_url=f"{url}/v1", api_key="unused", max_retries=0)
        assert [each.id for each in client.models.list()] == NAMES
        for name, num_prompt in zip(NAMES, (3, 4, 3, 4), strict=True):
            alone = open_model(root / name, use={"max_tokens": 6})
            (expected,) = alone.predict(TEXT)["output"]
            response = client.chat.completions.create(model=name, **CHAT)
            assert (response.model, response.usage.prompt_tokens) == (name, num_prompt)
            assert response.choices[0].message.content == expected
            body = {"instances": ["w3 w4"]}
            predicted = client.post(f"/models/{name}:predict", body=body, cast_to=object)
            assert predicted["predictions"][0].startswith(expected)
        with pytest.raises(openai.NotFoundError, match=r"support.*sales.*base.*legal"):
            client.chat.completions.create(model="other", **CHAT)


@pytest.mark.slow
def test_replicas_serve_every_adapter(root):
    command = [sys.executable, COTERIE, "serve", "./sales", "./legal", "--replicas=2"]
    with subprocess.Popen(
        [*command, "--port=0", "--json"], cwd=root, stdout=subprocess.PIPE
    ) as server:
        try:
            url = json.loads(server.stdout.readline())["url"]
            client = openai.OpenAI(base_url=f"{url}/v1", api_key="unused", max_retries=0)
            assert [each.id for each in client.models.list()] == ["sales", "legal"]
            for name in "sales", "legal":
                alone = open_model(root / name, use={"max_tokens": 6})
                response = client.chat.completions.create(model=name, **CHAT)
                assert response.choices[0].message.content == alone.predict(TEXT)["output"][0]
        finally:
            server.terminate()


def test_newer_weights_of_any_run_are_served(root, monkeypatch):
    replaced = SimpleQueue()
    monkeypatch.setattr(replacing, "CHECK_S", 0.01)
    monkeypatch.setattr(ServingApp, "_all_routes", lambda _, model: replaced.put(model))
    save_run(root / "active", {"rank": 2})
    sources = [str(root / "sales"), str(root / "active")]
    with open_application(sources, ServeSettings(runs=root), Access()):
        save_run(root / "active", {"rank": 2}, seed=6)
        versions = [[m.version for m in served_models(replaced.get(timeout=60))] for _ in "ab"]
    assert versions == [["2", "1"], ["2", "7"]]


def test_sources_that_cannot_share_a_base_are_refused(root):
    shutil.copytree(root / "base", root / "copy")
    save_run(root / "elsewhere", {"rank": 2}, model="copy")
    save_run(root / "rounded", {"rank": 2}, bits=8)
    save_run(root / "changed", {"rank": 2}, revision="sha256:" + "0" * 64)
    save_run(root / "full", None)
    save_adapter(root / "dora", use_dora=True)
    save_adapter(root / "saved", modules_to_save=["lm_head"])
    config = shutil.copytree(root / "legal", root / "pissa") / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"init_lora_weights": "pissa"}))
    with pytest.raises(JobError, match=refusal("serve-several/bases")):
        together(root, ["legal", "copy"])
    with pytest.raises(JobError, match=refusal("serve-several/kinds")):
        together(root, ["full", "base"])
    for name, reason in {
        "elsewhere": "support uses .*base, but elsewhere uses .*copy",
        "rounded": "unquantized weights, but rounded uses 8-bit",
        "changed": "not those with which the run was started",
        "full": "full was not fine-tuned with LoRA",
        "dora": "dora adapts .* in another way",
        "saved": "saved has other weights too",
        "pissa": "changes those of its base",
        "support": "would both be served as support",
    }.items():
        with pytest.raises(JobError, match=reason):
            together(root, ["support", name])


def test_unsupported_options_are_refused_before_anything_starts():
    machines = ("--stages=2", "--agents=2", "--invite", "--engine=ray")
    messages = dict.fromkeys(machines, refusal("serve-several/machines"))
    for option, message in {**messages, "--name=x": refusal("serve-several/options")}.items():
        result = CliRunner().invoke(cli, ["serve", "support", "sales", option])
        assert result.exit_code != 0
        assert re.search(message, " ".join(result.output.split()))
