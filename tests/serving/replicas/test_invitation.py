"""Machines that join a server are told what to answer, or why they may not."""

from __future__ import annotations

from contextlib import closing, contextmanager

import pytest

from coterie.cluster.host.run_host import RunHost
from coterie.cluster.transport.control.channel import check_join_key
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.messages import Welcome
from coterie.cluster.workers.open_workers import WorkerSettings
from coterie.cluster.workers.welcomer import Welcomer
from coterie.config.job import parse_job
from coterie.errors import JobError, JoinError
from coterie.serving.loading.source import Source
from coterie.serving.replicas.invitation import Invitation
from coterie.tasks.building.allowed_calls import check_calls
from tests.support.joined_servers import TIMEOUT_S, join


@contextmanager
def welcoming(is_taken):
    host = RunHost.for_server("127.0.0.1:0", CoordinatorKeys.make(), ())
    with closing(host), closing(Welcomer(host.control, Welcome(job={"kind": "serving"}), is_taken)):
        yield host.address.endpoint, host.keys.join_key


@pytest.fixture
def admission():
    with welcoming({"pi"}.__contains__) as opened:
        yield opened


def test_the_holder_of_the_key_is_told_what_to_answer(admission):
    check_join_key(*admission, "ann", TIMEOUT_S)
    assert join(*admission, "ann").job == {"kind": "serving"}


def test_a_name_is_given_once(admission, monkeypatch):
    monkeypatch.setattr("coterie.cluster.workers.welcomer.NAME_WAIT_S", 0)
    with pytest.raises(JoinError, match=r"already an agent named pi"):
        join(*admission, "pi")


def test_a_name_is_free_once_its_earlier_connection_is_found_dead():
    is_taken = [False, True]
    with welcoming(lambda _: is_taken and is_taken.pop()) as opened:
        assert join(*opened, "pi").job == {"kind": "serving"}


def test_another_key_is_refused(admission):
    with pytest.raises(JoinError):
        check_join_key(admission[0], CoordinatorKeys.make().join_key, "eve", TIMEOUT_S)


@pytest.mark.parametrize(
    "task",
    [
        {"kind": "images", "train": "../photos", "test": "/photos", "classes": ["a", "b"]},
        {"kind": "images", "train": "..", "test": "/", "classes": ["a", "b"]},
        {"kind": "language_model", "model": "base", "train": "/data/chats.jsonl"},
    ],
)
def test_a_replica_may_join_wherever_the_training_data_is(tmp_path, task):
    keys = {"name": "photos", "optimizer": "torch.optim:SGD", "batch": 1, "until": {"epochs": 1}}
    source = Source(tmp_path, "photos", parse_job({**keys, "task": task, "root": str(tmp_path)}))
    invitation = Invitation("127.0.0.1:0", source, "best", False, print)
    offer = invitation.extend(WorkerSettings(())).full_offer("")
    check_calls(parse_job(offer["run"]), (), ())


def test_weights_alone_cannot_be_shared(tmp_path):
    source = Source(tmp_path / "net.safetensors", "net")
    with pytest.raises(JobError, match="build the model from a job file"):
        Invitation("127.0.0.1:0", source, "best", False, print)
