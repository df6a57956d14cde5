"""A replica of Ray Serve opens its model from a path, or from the node of the command."""

from __future__ import annotations

import sys

import pytest

from coterie.engines.ray import serve_replica
from coterie.engines.ray.serve_replica import RunHost, ServeArguments, open_replica
from coterie.errors import JobError
from coterie.serving.http.access import Access
from coterie.serving.loading.source import Source
from coterie.serving.models.model import Batching
from coterie.serving.replacing import NewerModels
from tests.support.asgi import SumModel, answer_of
from tests.support.served_run import PATH, REQUEST, make_run


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield make_run(tmp_path / "runs")
    sys.modules.pop("doubling", None)


def test_a_node_without_run_and_code_gets_both(run, tmp_path):
    host = RunHost(Source.find(run), "best", ships_code=True)
    arguments = ServeArguments(source="elsewhere", name="double")
    with open_replica(arguments, Access(), lambda name, *a: getattr(host, name)(*a)) as app:
        assert answer_of(app, "POST", PATH, REQUEST).json["outputs"][0]["data"] == [2, 4]
    assert sys.modules["doubling"].__file__ != str(tmp_path / "doubling.py")


def test_clients_need_the_token_of_a_file_that_is_there(run):
    arguments = ServeArguments(source=str(run), token_file=str(run / "token"))
    with pytest.raises(JobError, match="token on every node"):
        arguments.access()
    (run / "token").write_text("open-sesame\n")
    with open_replica(arguments, arguments.access()) as app:
        assert answer_of(app, "POST", PATH, REQUEST).status == 401
        token = {b"authorization": b"Bearer open-sesame"}
        assert answer_of(app, "POST", PATH, REQUEST, token).status == 200


def test_the_command_learns_why_requests_run_alone(tmp_path, monkeypatch):
    model = SumModel()
    model.batching = Batching("its rows are coupled")
    monkeypatch.setattr(serve_replica, "_models", lambda *_: NewerModels(str, lambda: model))
    host = RunHost(Source(tmp_path, "sums"), "best", False)
    with open_replica(
        ServeArguments(source=""), Access(), lambda name, *given: getattr(host, name)(*given)
    ):
        assert host.obstacle() == "its rows are coupled"
