"""Options of serve that do not go together are refused before anything starts."""

from __future__ import annotations

import math
from dataclasses import asdict
from pathlib import Path

import pytest

from coterie.cli.models.batch_options import PredictOptions
from coterie.cli.models.evaluate import EvaluateOptions
from coterie.cli.models.serve import ServeOptions
from coterie.errors import JobError
from coterie.launch.inference.batch_settings import EvaluateSettings, PredictSettings
from coterie.launch.inference.serve_settings import ReplicaSettings, ServeSettings
from coterie.launch.inference.servers.local_agent import local_agent_command
from coterie.launch.inference.settings_json import dump_settings, load_settings
from tests.support.refusals import refusal


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"stages": "two"}, "auto or a number from 1 to 10"),
        ({"stages": "0"}, "auto or a number from 1 to 10"),
        ({"engine": "rai"}, "--engine must be local or ray"),
        ({"engine": "ray", "stages": "auto"}, refusal("serve-ray/split")),
        ({"engine": "ray", "memory": "2GB"}, refusal("serve-ray/split")),
        ({"engine": "ray", "draft": "small"}, refusal("serve-ray/draft")),
        ({"engine": "ray", "grpc_port": 0}, refusal("serve-ray/grpc")),
        ({"grpc_port": 8080}, "Choose another --grpc-port"),
        ({"agents": 2, "stages": "3"}, "Set it to 3 or more"),
        ({"agents": 2, "replicas": 2}, refusal("serve/replicas")),
        ({"bits": 5}, "--bits must be"),
        ({"engine": "ray", "listen": "127.0.0.1:0"}, refusal("serve-ray/joining")),
        ({"ray_address": "local"}, "--ray-address needs --engine ray"),
    ],
)
def test_refusals(options, message):
    with pytest.raises(JobError, match=message):
        ServeSettings(**options).check()


@pytest.mark.parametrize(
    ("options", "settings"),
    [
        (ServeOptions, ServeSettings),
        (PredictOptions, PredictSettings),
        (EvaluateOptions, EvaluateSettings),
    ],
)
def test_the_pool_stores_every_option_with_the_same_default(options, settings):
    assert asdict(options()) == asdict(settings())


def test_settings_survive_json():
    settings = ServeSettings(token_file=Path("t\udce9"), max_wait_s=math.inf, use=["a=1"])
    text = dump_settings(["a", "b"], settings, ServeSettings)
    assert load_settings(text, ServeSettings) == (["a", "b"], settings)


def test_a_local_replica_gets_the_settings_of_its_model_and_none_of_the_access():
    own = {"bits": 4, "speculation": False, "use": ["a=1"], "runs": Path("other")}
    private = dict.fromkeys(("token_file", "tls_key", "keys"), Path("private"))
    command = local_agent_command("replica", ["a"], ServeSettings(**own, **private))
    assert load_settings(command[-1], ReplicaSettings) == (["a"], ReplicaSettings(**own))
    assert "private" not in command[-1]
