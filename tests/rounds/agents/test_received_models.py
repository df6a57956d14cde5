"""Agents get the models that their job names from the run, and keep them in a cache."""

from __future__ import annotations

import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cluster.offers.models import ModelOffer, ModelProvider
from coterie.cluster.received.models import ModelReceiver
from coterie.cluster.transport.fetch.files import FileInfo
from coterie.cluster.transport.fetch.messages import MODEL_LISTING, ModelListing
from coterie.data.pretrained.model_cache import transfer_lock
from coterie.data.pretrained.received_models import models_from, received_model
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import script_job
from tests.support.fetch_channel import FetchChannel, use_cache

SENT = ["config.json", "model.safetensors", "tokenizer.json"]


@pytest.fixture
def channel(tmp_path, monkeypatch):
    use_cache(tmp_path / "cache", monkeypatch)
    (tmp_path / "base").mkdir()
    for name in (*SENT, "modeling.py", "training_args.bin", "notes.txt"):
        (tmp_path / "base" / name).write_text(json.dumps({"name": name, "model_type": "gpt2"}))
    for name in ("twin", "private"):
        shutil.copytree(tmp_path / "base", tmp_path / name)
    (tmp_path / "train.py").write_text("MODEL = 'base'")
    with FetchChannel() as opened:
        job = script_job(tmp_path / "train.py", ["--teacher=twin"], {})
        ModelProvider(opened.broker, ModelOffer.of(job))
        yield opened


def receive(channel: FetchChannel, name: str = "base") -> Path | None:
    return ModelReceiver(channel.client("ann")).find(name, None, True)


def test_equal_files_travel_once_for_all_agents_and_names(channel, tmp_path, capsys):
    with ThreadPoolExecutor() as threads:
        (folder,) = set(threads.map(receive, [channel] * 3, ["base", "base", "twin"]))
    assert sorted(os.listdir(folder)) == [".name", *SENT]
    assert capsys.readouterr().err.count("received") == 1
    (tmp_path / "base/model.safetensors").write_text("retrained")
    assert (receive(channel) / "model.safetensors").read_text() == "retrained"
    assert (folder / "model.safetensors").read_text() != "retrained"


def test_unnamed_and_pickled_models_are_not_sent(channel, tmp_path, capsys):
    (tmp_path / "base/model.safetensors").rename(tmp_path / "base/pytorch_model.bin")
    assert receive(channel, "private") is receive(channel) is None
    unnamed, pickled = capsys.readouterr().out.splitlines()
    assert "neither the job nor its code" in unnamed
    assert "safetensors" in pickled


@pytest.mark.parametrize("settings", ['{"api_key": 1}', '{"model_type": "mlp"}', "[]", "{"])
def test_a_folder_with_other_settings_is_no_model(channel, tmp_path, settings):
    (tmp_path / "base/model.safetensors").unlink()
    for name in ("config.json", "adapter_config.json", "tokenizer_config.json"):
        (tmp_path / "base" / name).write_text(settings)
    assert ModelReceiver(channel.client("ann")).find("base", None, False) is None


def test_other_files_beside_a_model_stay(channel, tmp_path):
    others = "database_config.json users_vocab.txt churn.model mail.jinja faces.safetensors"
    for name in (*others.split(), "adapter_config.json", "model.safetensors.index.json"):
        (tmp_path / "base" / name).write_text('{"password": 1}')
    assert sorted(os.listdir(receive(channel))) == [".name", *SENT]


def test_a_tokenizer_is_sent_without_the_settings_of_its_project(channel, tmp_path):
    (tmp_path / "base/config.json").write_text('{"api_key": 1}')
    (tmp_path / "base/tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer"}')
    folder = ModelReceiver(channel.client("ann")).find("base", None, False)
    assert sorted(os.listdir(folder)) == [".name", "tokenizer.json", "tokenizer_config.json"]


@pytest.mark.parametrize("name", ["modeling.py", "pytorch_model.bin"])
def test_code_and_pickles_are_not_accepted(channel, name):
    listing = ModelListing(files={name: FileInfo()}).encode()
    channel.broker.provide(MODEL_LISTING, lambda agent, body: listing)
    with pytest.raises(JobError, match="only safetensors"):
        receive(channel)


def test_a_received_configuration_never_chooses_code(channel, tmp_path):
    (tmp_path / "base/config.json").write_text('{"auto_map": {}, "model_type": "own"}')
    with models_from(ModelReceiver(channel.client("ann")).find):
        assert received_model("base", may_run_code=True) is None
        assert received_model("base")
        assert received_model("twin", may_run_code=True)
    assert received_model("base") is None


def test_a_machine_without_a_writable_cache_still_gets_the_model(channel, tmp_path):
    (tmp_path / "cache").touch()
    assert (receive(channel) / "model.safetensors").is_file()


def test_the_cache_is_listed_and_cleared(channel):
    def cache(*words: str) -> str:
        return " ".join(CliRunner().invoke(app, ["cache", *words]).output.split())

    folder = receive(channel)
    assert [model["name"] for model in json.loads(cache("--json"))["models"]] == ["base"]
    assert "(incomplete)" not in cache()
    (folder / ".partial").mkdir()
    assert "(incomplete)" in cache()
    assert "is not in the cache" in cache("clear", "other")
    with transfer_lock(folder):
        assert "an agent is receiving it" in cache("clear")
    assert "Deleted base" in cache("clear", "base")
    assert "is empty" in cache()
