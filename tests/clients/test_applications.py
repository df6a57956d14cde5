"""Codex, opencode and LiteLLM talk to a scripted model. `nox -s applications` installs them.

The model's template is as strict as Mistral's, so their conversations must be fitted to it.
"""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from coterie.llm.generation import sampling
from coterie.serving.http.app import Limits
from coterie.serving.loading.open import open_model
from tests.clients.errands import MODEL
from tests.support.http_server import serving
from tests.support.llm.responses import FORMATS, make_tokenizer, template, transformers

FOLDER = Path(os.environ.get("APPLICATIONS", "")).absolute()
pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.skipif("APPLICATIONS" not in os.environ, reason="nox -s applications runs them"),
]

TASK, NOTE, ANSWER = "Read note.txt.", "The word is plum.", "It says plum."
TEMPLATE = (
    "{% for m in messages[1:] %}"
    "{% if m.role == 'system' or m.role == messages[loop.index0].role != 'tool' %}"
    "{{ raise_exception('Roles must alternate.') }}{% endif %}{% endfor %}"
) + template(FORMATS["tags"])


@pytest.fixture(autouse=True)
def _settings():
    """Replace the libraries' server. These programs contact their makers if they can."""
    routes = Path("/proc/net/route").read_text().splitlines()[1:]
    assert not routes, "run these tests with tests/support/without_network.sh"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models") / MODEL
    tokenizer = make_tokenizer(TEMPLATE)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    config = transformers.LlamaConfig(
        vocab_size=len(tokenizer),
        num_attention_heads=1,
        max_position_embeddings=1 << 17,
        eos_token_id=tokenizer.eos_token_id,
        **sizes,
    )
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


@pytest.fixture
def serve(folder, monkeypatch):
    """Serve a model that makes one call, and answers once its result has shown it the note."""

    def start(name, arguments, context_tokens=None):
        model = open_model(folder, device="cpu")
        call = f"<call>{json.dumps({'name': name, 'arguments': arguments})}</call>"

        def sample(logits, settings, tokens, num_prompt):
            prompt = model.tokenizer.decode(tokens[:num_prompt])
            _, has_result, result = prompt.rpartition("<start>tool:")
            text = call if f'"name": "{name}"' in prompt else "Hello."
            if has_result:
                text = ANSWER if NOTE in result else f"The tool failed: {result[:300]!a}"
            thought = "" if text == "Hello." else "<think>\nHm.\n</think>\n\n"
            return model.tokenize(f"{thought}{text}<end>")[len(tokens) - num_prompt]

        monkeypatch.setattr(sampling, "sample", sample)
        limits = Limits(speculates=False, context_tokens=context_tokens)
        port, _ = stack.enter_context(serving(model, limits))
        return f"http://127.0.0.1:{port}"

    with ExitStack() as stack:
        yield start


@pytest.fixture
def run(tmp_path):
    """Run an installed program in a folder with the note, and return what it prints."""
    (work := tmp_path / "work").mkdir()
    (work / "note.txt").write_text(NOTE)

    def run(program, *arguments, **variables):
        found = subprocess.run(
            [FOLDER / program, *arguments],
            cwd=work,
            env={"PATH": os.environ["PATH"], "HOME": str(tmp_path), **variables},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            timeout=600,
        )
        return found.stdout + found.stderr

    return run


@pytest.fixture
def codex(serve, run, tmp_path):
    def ask(context_tokens=None):
        url = serve("exec_command", {"cmd": "cat note.txt"}, context_tokens)
        (tmp_path / ".codex").mkdir()
        (tmp_path / ".codex/config.toml").write_text(
            f'model = "{MODEL}"\nmodel_provider = "coterie"\ncheck_for_update_on_startup = false\n'
            "analytics.enabled = false\nfeedback.enabled = false\n"
            f'[model_providers.coterie]\nname = "Coterie"\nbase_url = "{url}/v1"\n'
        )
        return run("node_modules/.bin/codex", "exec", "--skip-git-repo-check", TASK)

    return ask


@pytest.fixture
def opencode(serve, run):
    def ask(context_tokens=None, **more):
        url = serve("read", {"filePath": "note.txt"}, context_tokens)
        provider = {
            "npm": "@ai-sdk/openai-compatible",
            "options": {"baseURL": f"{url}/v1"},
            "models": {MODEL: {}},
        }
        config = {"provider": {"coterie": provider}, "share": "disabled", **more}
        switches = ("AUTOUPDATE", "MODELS_FETCH", "DEFAULT_PLUGINS", "LSP_DOWNLOAD")
        return run(
            *(
                "node_modules/.bin/opencode",
                "run",
                "--format=json",
                f"--model=coterie/{MODEL}",
                TASK,
            ),
            OPENCODE_CONFIG_CONTENT=json.dumps(config),
            **{f"OPENCODE_DISABLE_{each}": "1" for each in switches},
        )

    return ask


def test_codex_completes_a_call(codex):
    assert ANSWER in codex()


def test_codex_recognises_a_full_context(codex):
    assert "ran out of room in the model's context window" in codex(context_tokens=1000)


def test_opencode_completes_a_call(opencode):
    assert ANSWER in opencode()


def test_opencode_recognises_a_full_context(opencode):
    assert "ContextOverflowError" in opencode(context_tokens=1000, compaction={"auto": False})


def test_litellm_calls_tools_and_recognises_a_full_context_in_each_api(serve, run):
    url = serve("read", {"path": "note.txt"}, context_tokens=1000)
    script = Path(__file__).with_name("litellm_errands.py")
    local = {
        f"LITELLM_LOCAL_{each}": "True" for each in ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS")
    }
    printed = run("bin/python", script, url, MODEL, **local)
    errors = "ContextWindowExceededError ContextWindowExceededError"
    for provider in "openai", "hosted_vllm", "openai/responses", "anthropic":
        assert f"{provider}: {ANSWER} | Hello. | {errors}" in printed, printed
