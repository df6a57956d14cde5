"""A pool's port and a machine that stays, on loopback and with a stand-in for `coterie join`."""

import json
import math
import os
import socket
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.machines import join_code
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.control.paired_keys import paired_key
from coterie.cluster.transport.control.port_forwarder import PAIRING_PORT_VARIABLE, PortForwarder
from coterie.cluster.transport.pairing import server
from coterie.cluster.transport.pairing.assignments import Assignment, DeviceState, WorkspaceAccess
from coterie.cluster.transport.pairing.codes import Code
from coterie.cluster.transport.pairing.exchange import (
    Identity,
    Refused,
    Request,
    Session,
    request_grant,
)
from coterie.cluster.transport.pairing.inviter import Inviter
from coterie.cluster.transport.pairing.store import PairingStore
from coterie.errors import JobError
from coterie.machine.compute import gpu_health, gpu_use
from coterie.machine.compute.devices import Devices
from coterie.machine.host import lent_agents
from coterie.machine.host.identity import machine_id
from coterie.machine.host.pause import describe_pause, lending_folder, set_pause
from coterie.machine.limits.resources import Gpu
from coterie.machine.processes.parent_process import is_alive
from coterie.pool import port
from coterie.pool.lending import lent_devices, lent_process, stay, work_poller

# The key says what the stand-in does.
AGENT = """
import json, os, signal, subprocess, sys, time

key, children = os.environ["COTERIE_RELAUNCH_KEY"], []
if key == "stubborn":
    from coterie.machine.host.lent_agents import follow_lender

    follow_lender()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    daemon = "setsid sleep 600 >/dev/null & echo $!"
    children = [int(subprocess.check_output(daemon, shell=True))]
start = dict(key=key, pids=[os.getpid(), *children], arguments=sys.argv[1:])
start |= dict(gpus=os.environ.get("CUDA_VISIBLE_DEVICES"), loan=os.environ["COTERIE_LOAN"])
with open(os.environ["STARTS"], "a") as file:
    file.write(json.dumps(start) + "\\n")
if key == "fail":
    print("coterie: The model is too large.\\nA warning at exit.")
    sys.exit(2)
time.sleep(600)
"""


def job(key, device="laptop", **fields):
    fields["workspace"] = WorkspaceAccess(port=9, key=key)
    return Assignment(device=device, run_id=key.encode().hex(), job=key, port=9, key=key, **fields)


class WithoutWorkspace:
    """Replaces `VisitingProcess`, so that the stand-in starts at once."""

    def __new__(cls, session, arguments, max_threads, start, is_script):
        return start(arguments)


class Setup:
    """A pool whose assignments the test sets, and a machine that the test ticks."""

    def __init__(self, stack, folder):
        self.stack = stack
        self.folder = folder
        self.store = PairingStore(folder / "desk")
        self.assignments = []
        self.reports = []
        self.told = []
        self.commands = []
        self.thawed = threading.Event()
        self.thawed.set()
        stack.callback(self.thawed.set)
        self.machine = None

    def assign(self, machine):
        self.thawed.wait()
        self.reports.append(machine)
        return self.assignments

    def open_pool(self, listen="127.0.0.1:0"):
        self.commands.clear()
        arguments = (self.assign, self.told.append, self.commands.append)
        self.pool = port.PoolPort(listen, self.folder / "pool", *arguments)
        self.stack.callback(self.pool.close)
        self.until(lambda: self.commands)

    def open_run(self, store=None):
        inviter = Inviter(CoordinatorKeys.make().join_key, len, store=store or self.store)
        pairing = self.stack.enter_context(closing(server.PairingServer()))
        forwarder = PortForwarder(socket.create_server(("127.0.0.1", 0)), control_port=0)
        self.stack.callback(forwarder.close)
        pairing.start(inviter, forwarder.endpoint, lambda state, is_advertised: None)
        return inviter, forwarder, pairing

    @property
    def code(self):
        return self.commands[-1].split()[2]

    def lend(self, *arguments, code=None, at=None, **rules):
        at = at or self.pool.endpoint
        arguments = ["--name=laptop", *arguments]
        join_code.pair(code or self.code, at, "laptop", False, arguments, **rules)
        self.machine = stay.StayingMachine(PairingStore(), self.told.append)
        self.stack.callback(self.machine.close)

    def until(self, condition):
        deadline_s = time.monotonic() + 120
        while not condition():
            assert time.monotonic() < deadline_s, self.told
            if self.machine:
                self.machine.tick()
            time.sleep(0.01)

    def exchange(self, count=3):
        total = len(self.reports) + count
        self.until(lambda: len(self.reports) >= total)

    def starts(self, count=0):
        path = self.folder / "starts"
        self.until(lambda: path.read_text().count("\n") >= count)
        return [json.loads(line) for line in path.read_text().splitlines()]

    def until_ended(self, start):
        self.until(lambda: not any(map(is_alive, start["pids"])))

    @property
    def device(self):
        return self.reports[-1].devices[0]


@pytest.fixture
def setup(tmp_path, monkeypatch):
    (tmp_path / "stand_in.py").write_text(AGENT)
    (tmp_path / "starts").touch()
    sources = Path(stay.__file__).parents[3]
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}{os.pathsep}{sources}")
    monkeypatch.setenv("STARTS", str(tmp_path / "starts"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "laptop"))
    monkeypatch.setenv("COTERIE_FORK", "off")
    monkeypatch.setattr(stay, "JOIN_ARGUMENTS", ("stand_in",))
    monkeypatch.setattr(stay.StayingMachine, "_open_session", lambda *_: None)
    monkeypatch.setattr(stay, "VisitingProcess", WithoutWorkspace)
    monkeypatch.setattr(lent_devices.LentDevice, "measure", lambda *_: None)
    monkeypatch.setattr(lent_devices, "find_devices", Devices)
    for module, names in [
        (server, ["POLL_S"]),
        (work_poller, ["POLL_S", "POOL_POLL_S"]),
        (stay, ["READ_S"]),
        (lent_devices, ["WATCH_S"]),
        (lent_agents, ["CLEAN_UP_S"]),
    ]:
        for name in names:
            monkeypatch.setattr(module, name, 0.05)
    monkeypatch.setattr(port, "is_loopback", lambda host: False)  # so that it issues codes
    with ExitStack() as stack:
        machine_id.cache_clear()  # Agents compute it from the new configuration folder.
        stack.callback(machine_id.cache_clear)
        setup = Setup(stack, tmp_path)
        monkeypatch.setattr(
            port, "PairingStore", lambda folder=setup.store.folder: PairingStore(folder)
        )
        setup.open_pool()
        yield setup


def test_a_pool_refuses_codes_without_stay_and_other_versions(setup, monkeypatch):
    assert PAIRING_PORT_VARIABLE not in os.environ
    code = setup.code
    with pytest.raises(Refused, match="again with --stay"):
        join_code.obtain_key(code, setup.pool.endpoint, "laptop", False)
    old = Request(machine=Identity(name="old"), version="0.1.0")
    with monkeypatch.context() as patch:
        patch.setattr(Request, "model_copy", lambda self, update: self)  # It keeps that version.
        with pytest.raises(Refused, match="another version"):
            request_grant(setup.pool.endpoint, Code.parse(code), old)
    assert "The machine old has another version" in setup.told[-1]
    join_code.pair(code, setup.pool.endpoint, "laptop", False, [])
    assert len(setup.pool.paired_ids()) == 2
    with pytest.raises(Refused, match="again with --stay"):
        join_code.obtain_key(code, "", "laptop", False)


@pytest.mark.parametrize("num_slots", [0, 1])
def test_polls_share_one_handshake_if_the_pool_has_a_slot(setup, monkeypatch, num_slots):
    monkeypatch.setattr(port.PoolInviter, "max_kept_connections", num_slots)
    setup.pool.close()
    setup.open_pool()
    setup.lend()
    setup.exchange()
    with mock.patch.object(Session, "secure", autospec=True, side_effect=Session.secure) as secure:
        setup.exchange()
    assert secure.called == (num_slots == 0)


def test_a_port_in_use_is_reported(setup, monkeypatch):
    monkeypatch.setattr(port, "BIND_TIMEOUT_S", 0)
    with pytest.raises(JobError, match="another pool or by a run"):
        setup.open_pool(setup.pool.endpoint)


def test_equal_host_names_stay_apart_after_a_restart(setup, monkeypatch):
    owners = []
    for key_id in ("01", "02"):
        monkeypatch.setattr(
            "coterie.cluster.transport.pairing.store.machine_id", lambda k=key_id: k
        )
        join_code.pair(code := setup.code, setup.pool.endpoint, "pi", False, [])
        owners += PairingStore().pairings()
        monkeypatch.setenv("XDG_CONFIG_HOME", str(setup.folder / "second"))
        setup.until(lambda code=code: setup.code != code)
    request = Request(machine=Identity(name="pi"), devices=[DeviceState(name="pi", memory_bytes=1)])
    setup.assignments = [job("a", "pi", root="/secret"), job("b", "pi-2")]

    def ask(owner):
        grant = request_grant(setup.pool.endpoint, (owner.id, owner.keys), request)
        return [(each.device, each.agent, each.key, each.root) for each in grant.assignments]

    expected = [[("pi", "pi", "a", "")], [("pi", "pi-2", "b", "")]]
    assert [ask(owner) for owner in owners] == expected
    setup.pool.close()
    setup.open_pool(setup.pool.endpoint)
    assert [ask(owner) for owner in reversed(owners)] == expected[::-1]


@pytest.mark.processes
def test_a_device_moves_and_keeps_its_work_while_the_pool_restarts(setup):
    setup.assignments = [job("a")]
    setup.lend("--memory=50MB")
    (first,) = setup.starts(1)
    assert first["arguments"][0] == "127.0.0.1:9"
    setup.pool.close()
    setup.until(lambda: all(each.refusal for each in setup.machine._pollers.values()))
    setup.assignments = None
    setup.open_pool(setup.pool.endpoint)
    setup.exchange()
    assert (setup.device.run_id, setup.device.memory_bytes) == (job("a").run_id, 50_000_000)
    setup.assignments = [job("b")]
    second = setup.starts(2)[1]
    assert (second["key"], is_alive(first["pids"][0])) == ("b", False)
    setup.store.revoke("laptop")
    setup.until_ended(second)
    assert setup.device.last_exit is None


@pytest.mark.processes
def test_a_failure_is_reported_and_retried_only_after_its_delay(setup):
    setup.assignments = [job("fail")]
    setup.lend()
    setup.until(lambda: setup.reports and setup.device.last_exit)
    ended = setup.device.last_exit
    assert (ended.exit_code, ended.error) == (2, "The model is too large.")
    retries = setup.machine._retries
    (key,) = retries
    retries[key] = (10.0, math.inf)
    setup.exchange()
    assert (len(setup.starts()), setup.device.run_id) == (1, "")
    retries[key] = (10.0, time.monotonic())
    setup.until(lambda: setup.device.last_exit.id != ended.id)
    assert "tried again in 20 s" in setup.told[-1]


@pytest.mark.processes
@pytest.mark.parametrize("error", ["Xid 79", ""])
def test_either_the_gpu_or_the_job_is_blamed_for_a_failure(setup, monkeypatch, error):
    monkeypatch.setattr(lent_devices, "find_devices", lambda: Devices("mps", (Gpu("M4", None),)))
    monkeypatch.setattr(gpu_health, "gpu_error", lambda variables: error)
    setup.assignments = [job("fail")]
    setup.lend()
    setup.starts(1)
    setup.until(lambda: not setup.machine._works)
    setup.exchange()
    assert bool(setup.device.held) == (setup.device.last_exit is None) == bool(error)


@pytest.mark.slow
@pytest.mark.processes
def test_a_pause_needs_neither_the_pool_nor_the_lender(setup, monkeypatch):
    monkeypatch.setattr(lent_agents, "OWNER_DEADLINE_S", 0.1)
    setup.assignments = [job("stubborn")]
    setup.lend()
    (start,) = setup.starts(1)
    setup.thawed.clear()
    result = json.loads(CliRunner().invoke(app, ["pause", "--for", "2h", "--json"]).stdout)
    assert result["agents"] == [{"work": "the job stubborn as laptop", "killed": True}]
    assert not any(map(is_alive, start["pids"]))
    setup.thawed.set()
    setup.until(lambda: setup.device.held.startswith("paused until") and not setup.device.run_id)
    assert (setup.device.last_exit, len(setup.starts())) == (None, 1)
    setup.assignments = [job("a")]
    setup.exchange()
    assert "has ended" in CliRunner().invoke(app, ["pause", "--end"]).stdout
    assert setup.starts(2)[1]["key"] == "a"


@pytest.mark.processes
def test_a_silent_agent_is_killed_with_its_daemon(setup, monkeypatch):
    monkeypatch.setattr(lent_process, "MAX_SILENCE_S", 0.1)
    setup.assignments = [job("stubborn")]
    setup.lend()
    (start,) = setup.starts(1)
    setup.assignments = []
    setup.until_ended(start)


@pytest.mark.processes
def test_an_idle_machine_joins_its_owners_runs_beside_the_pool(setup, monkeypatch):
    setup.lend("--threads=1")
    inviter, forwarder, pairing = setup.open_run()
    (start,) = setup.starts(1)
    assert start["key"] == paired_key(inviter.key, *inviter.store.pairings("agent")).text()
    assert start["arguments"] == [forwarder.endpoint, "--name=laptop", "--threads=1"]
    setup.until(lambda: "outside this pool" in setup.device.held)
    set_pause(math.inf)
    setup.until_ended(start)
    set_pause(0.0)
    start = setup.starts(2)[1]
    pairing.close()
    forwarder.close()
    monkeypatch.setattr(stay, "REPLACED_AFTER_S", 0.0)
    setup.until_ended(start)
    setup.until(lambda: not setup.device.held)
    assert setup.device.last_exit is None


def test_a_machine_ignores_a_run_with_other_keys(setup):
    inviter, forwarder, _ = setup.open_run()
    setup.lend(code=str(inviter.refresh().code), at=forwarder.endpoint)
    (paired,) = setup.store.pairings()
    setup.store.add(paired.model_copy(update={"keys": port.PinnedKeys.derive(bytes(32), True)}))
    setup.until(lambda: any("does not belong to" in each for each in setup.told))
    assert not any("Joining" in each for each in setup.told)


@pytest.mark.processes
def test_each_gpu_has_an_agent_and_yields_to_other_programs(setup, monkeypatch):
    found = Devices("cuda", (Gpu("T4", 1000),) * 2, uuids=["b", "a"])
    monkeypatch.setattr("coterie.machine.compute.devices.find_devices", lambda: found)
    monkeypatch.setattr(lent_devices, "find_devices", lambda: found)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(lent_devices.shutil, "which", lambda name: name)
    others_mib = {"a": 0, "b": 300}

    def query(option, num_columns):
        ours = {"ba"[int(s["gpus"])]: s["pids"][0] for s in starts if is_alive(s["pids"][0])}
        if "apps" in option:
            return [[f"GPU-{uuid}", str(pid), "600"] for uuid, pid in ours.items()]
        used = {uuid: mib + 600 * (uuid in ours) for uuid, mib in others_mib.items()}
        return [[str(i), f"GPU-{uuid}", str(used[uuid]), "1000"] for i, uuid in enumerate("ab")]

    starts = []
    monkeypatch.setattr(gpu_use, "_query", query)
    monkeypatch.setattr(gpu_use, "FREE_AFTER_S", 0.0)
    setup.assignments = [job("a"), job("b", "laptop-gpu1")]
    setup.lend("--all-gpus")
    starts += setup.starts(1)
    setup.exchange(6)
    assert [(s["key"], s["gpus"]) for s in setup.starts()] == [("b", "1")]
    assert [bool(each.held) for each in setup.reports[-1].devices] == [True, False]
    others_mib.update(a=300, b=0)
    setup.until_ended(starts[0])
    assert setup.starts(2)[1]["gpus"] == "0"


@pytest.mark.processes
def test_a_command_pauses_the_machine_while_it_succeeds(setup):
    game = setup.folder / "game"
    setup.assignments = [job("a")]
    setup.lend(pause_when=f"test -e '{game}'")
    (start,) = setup.starts(1)
    game.touch()
    setup.until_ended(start)
    setup.until(lambda: setup.device.held == "paused by --pause-when")
    game.unlink()
    setup.starts(2)


@pytest.mark.processes
def test_only_a_pools_own_machine_follows_its_paths(setup, monkeypatch):
    grant = port.PoolPort._grant
    paths = {"folder": "/project", "root": "/code"}

    def grant_with_paths(*arguments):
        return grant(*arguments).model_copy(update={"assignments": [job("a", **paths)]})

    setup.pool.close()
    monkeypatch.setattr(port.PoolPort, "_grant", grant_with_paths)
    setup.open_pool()
    setup.lend()
    (start,) = setup.starts(1)
    assert json.loads(start["loan"])["folder"] == str(Path.cwd())
    assert not any(each.startswith(("--root", "--allow")) for each in start["arguments"])


def test_a_gpu_is_claimed_without_flapping():
    claim = gpu_use.GpuClaim()
    readings = [(0.5, 0), (0.1, 3), (0.5, 6), (0.5, 9), (0.1, 12), (0.5, 30), (0.1, 59), (0.1, 60)]
    held = []
    for share, now_s in readings:
        claim.update(share, 0.25, is_working=True, now_s=now_s)
        held.append(bool(claim.reason))
    assert held == [False, False, False, True, True, True, True, False]


def test_a_pause_expires_and_a_damaged_one_holds(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert describe_pause() == ""
    set_pause(time.time() - 1)
    assert describe_pause() == ""
    (lending_folder() / "pause").write_text("")
    assert describe_pause() == "paused by its owner"
    for text in ("2", "0h", "-1h", "soon"):
        assert "like 45m" in CliRunner().invoke(app, ["pause", "--for", text]).output


def test_a_machine_that_cannot_reach_its_pool_names_the_cause_once(setup, monkeypatch):
    def reports():
        return [text for text in setup.told if "keeps waiting" in text]

    setup.lend()
    setup.exchange()
    monkeypatch.setattr(stay, "UNREACHED_S", 0.0)
    setup.exchange()
    assert not reports()
    endpoint = setup.pool.endpoint
    setup.pool.close()
    setup.until(reports)
    for _ in range(3):
        setup.machine.tick()
    (text,) = reports()
    assert f"coterie doctor {endpoint}" in text
