"""A run cannot use the Hub token, the Hub cache or the model folders of a joined machine."""

from __future__ import annotations

import json
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cluster.received.models import ModelReceiver
from coterie.cluster.transport.fetch.files import FileInfo, describe
from coterie.cluster.transport.fetch.messages import MODEL_BLOCKS, MODEL_LISTING, ModelListing
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained import private_models
from coterie.data.pretrained.adapter_folder import base_folder
from coterie.data.pretrained.base_model import find_folder, pinned
from coterie.data.pretrained.private_models import is_withheld, withholding_models
from coterie.data.pretrained.weights import ModelSource, local_weights
from coterie.data.pretrained.weights_hub import HubFile
from coterie.errors import CoterieError, JobError
from coterie.llm.models.model import load_base
from tests.support.fetch_channel import FetchChannel
from tests.support.llm.chats import transformers
from tests.support.llm.hub_cache import COMMIT, joined, save_in_hub_cache, save_model
from tests.support.llm.hub_cache import empty_machine as empty_machine

REMEDY = "--allow private-models"


@pytest.fixture(autouse=True)
def hub(monkeypatch):
    """Stand in for the Hub's response to someone without a token."""
    models = {}

    def model_info(self, name, token, timeout):
        assert token is False
        return SimpleNamespace(private=False, gated=models[name] == "gated")

    monkeypatch.setattr("huggingface_hub.HfApi.model_info", model_info)
    monkeypatch.setattr("huggingface_hub.get_token", lambda: None)
    private_models._may_be_private.cache_clear()
    return models


@contextmanager
def guarded(offered: str = "nothing"):
    with joined(offered), withholding_models():
        yield


def load(name: str, **keys):
    return load_base(LanguageModelSpec(model=name, train="-", **keys), "project")


def test_a_cached_private_model_needs_consent():
    save_in_hub_cache(Path("hub"))
    split = ModelSource("org/base", COMMIT)
    with guarded():
        for attempt in (
            lambda: load("org/base", revision=COMMIT),
            lambda: transformers.AutoModelForCausalLM.from_pretrained("org/base"),
            lambda: transformers.AutoTokenizer.from_pretrained("org/base", subfolder="."),
        ):
            with pytest.raises(JobError, match=REMEDY):
                attempt()
        assert local_weights(split) is None
    with joined("nothing"):
        assert load("org/base", revision=COMMIT)
        assert local_weights(split)


def test_a_cached_public_model_is_used(hub):
    expected, hub["org/base"] = save_in_hub_cache(Path("hub")), "public"
    with guarded():
        assert torch.equal(load("org/base").lm_head.weight, expected.lm_head.weight)


def test_the_token_opens_no_model_for_the_run(hub, monkeypatch):
    hub |= {"org/open": "public", "org/gated": "gated"}
    monkeypatch.setattr("huggingface_hub.get_token", lambda: "a token")
    monkeypatch.setattr(HubFile, "_request", lambda *_, **__: pytest.fail("The token was used."))
    with withholding_models():
        names = ["org/open", "gpt2", "org/gated", "org/private"]
        assert [*filter(is_withheld, names)] == names[2:]
        file = HubFile("org/private", COMMIT, "model.safetensors")
        assert not file.is_reachable()
        for attempt in (file.download, lambda: file.read_into(0, memoryview(bytearray(1)))):
            with pytest.raises(JobError, match=REMEDY):
                attempt()


def test_a_private_model_that_the_run_has_too_is_used():
    save_in_hub_cache(Path("hub"))
    with guarded("org/base"):
        assert load("org/base", revision=COMMIT)
        assert transformers.AutoModelForCausalLM.from_pretrained("org/base")
    assert not Path("cache").exists()


def test_the_sizes_of_files_do_not_open_a_cached_model():
    save_in_hub_cache(Path("hub"))
    config = next(Path("hub").rglob("config.json"))
    guess = FileInfo(num_bytes=describe(config).num_bytes, blocks=("0" * 64,))
    listing = ModelListing(files={"config.json": guess}, commit=COMMIT).encode()
    with FetchChannel() as channel:
        channel.broker.provide(MODEL_LISTING, lambda agent, body: listing)
        channel.broker.provide(MODEL_BLOCKS, lambda agent, body: b"")
        with pytest.raises(CoterieError, match="does not match"):
            ModelReceiver(channel.client("ann")).find("org/base", None, True)


def test_only_the_folders_of_the_project_are_used():
    for folder in ("elsewhere", "project/base", "project/.private"):
        save_model(Path(folder))
    elsewhere = str(Path("elsewhere").absolute())
    known = pinned(LanguageModelSpec(model=elsewhere, train="-"), ".").revision
    with guarded():
        for name in (elsewhere, "../elsewhere", "elsewhere", ".private"):
            with pytest.raises(JobError, match=REMEDY):
                load(name)
        with pytest.raises(JobError, match="are not those"):
            load(elsewhere, revision="sha256:" + "0" * 64)
        assert load("base")
        assert load(elsewhere, revision=known)
    with guarded(elsewhere):
        received = find_folder(elsewhere, "project", with_weights=True)
        assert received.is_relative_to(Path("cache").absolute())
        assert load(str(received))  # A replica opens the received folder by its path.


@pytest.mark.parametrize("base", ["org/base", ".private"])
def test_an_adapter_cannot_name_a_private_base_model(base):
    save_in_hub_cache(Path("hub"))
    save_model(Path(".private"))
    (folder := Path("first/adapter")).mkdir(parents=True)
    config = {"peft_type": "LORA", "base_model_name_or_path": base}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    (folder / "adapter_model.safetensors").touch()
    with guarded("adapter"):
        for attempt in (
            lambda: load("adapter"),
            lambda: transformers.LlamaForCausalLM.from_pretrained("adapter"),
        ):
            with pytest.raises(JobError, match=REMEDY):
                attempt()
        with pytest.raises(JobError, match="base model of the adapter"):
            base_folder(folder)


@pytest.mark.parametrize(
    "option", ["--only=train.py", "--allow=private-models", "--allow=*", "--accept-code"]
)
def test_join_withholds_models_unless_an_option_allows_them(option, monkeypatch):
    seen = []

    def main(name, settings, *args):
        seen.append((private_models.withholds_models(), settings.entry_points))

    monkeypatch.setattr("coterie.launch.processes.agent_process.main", main)
    monkeypatch.setattr(
        "coterie.launch.processes.joining_agent._join_in_workspace", lambda *_: None
    )
    monkeypatch.setattr("coterie.launch.processes.joining_agent._check_access", lambda *args: "ann")
    with FetchChannel() as channel:
        words = ["join", channel.endpoint, "--key", channel.keys.join_key.text(), option]
        assert CliRunner().invoke(app, words).exit_code == 0
    assert seen == [(True, ("train.py",)) if "only" in option else (False, ())]
    assert not private_models.withholds_models()
