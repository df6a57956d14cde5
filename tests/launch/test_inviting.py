"""Runs, servers and batch jobs say in the same words how to join them."""

import shlex
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.launch.display.joining import showing_how_to_join
from coterie.launch.display.output import write_lines
from coterie.launch.inference.batch_machines import BatchMachines
from coterie.launch.inference.batch_settings import PredictSettings
from coterie.launch.inference.serve import open_server_invitation
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.serving.loading.source import Source

ENDPOINT = "192.0.2.7:7000"  # It is only printed.


def by_train(folder, key):
    key.write(folder / "join.key")
    agents = SimpleNamespace(remote=1, key_minutes=None, ship=False)
    job = SimpleNamespace(federation=None, agents=agents, given_keys=None)
    with showing_how_to_join(job, False, lambda event: None, write_lines) as show:
        show({"kind": "run", "folder": folder, "endpoint": ENDPOINT})


def by_serve(folder, key):
    settings = ServeSettings(listen=ENDPOINT)
    with open_server_invitation(Source.find(folder), settings, write_lines) as invitation:
        invitation.on_open(ENDPOINT, key)


def by_predict(folder, key):
    with ExitStack() as stack:
        settings = PredictSettings(listen=ENDPOINT)
        machines = BatchMachines(Source.find(folder), settings, None, 1, None, stack)
        machines._invite().on_open(ENDPOINT, key)


@pytest.mark.parametrize("invite", [by_predict, by_serve, by_train])
def test_a_printed_key_comes_with_a_warning(invite, tmp_path, capsys):
    (tmp_path / "config.json").write_text("{}")
    key = CoordinatorKeys.make().join_key
    invite(tmp_path, key)
    first, command, warning = "".join(capsys.readouterr()).splitlines()
    assert first == "Other machines can join at any time with:"
    assert shlex.split(command) == ["coterie", "join", ENDPOINT, "--key", key.text()]
    assert warning == "Keep the key secret. Anyone who has it can join."
