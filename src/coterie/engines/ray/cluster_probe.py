"""Checks quickly whether a Ray cluster is reachable and requires a token.

Ray's own client retries for half a minute and then prints a traceback. This module tries the port
first. Then it connects two clients, one with this machine's token and one with a random token.
"""

from __future__ import annotations

import json
import math
import os
import secrets
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Literal

from coterie.cluster.host.ray_workers import AUTH_MODE_VAR, with_token_auth
from coterie.config.engine import ALL, AUTO, LOCAL, Engine
from coterie.config.installed import install_remedy, require_package
from coterie.config.job import Job, parse_job
from coterie.engines.ray.placement import (
    CPU,
    GPU,
    Node,
    num_fitting_agents,
    parse_node_table,
    plan_placements,
)
from coterie.errors import EXIT_REFUSED, JobError, JoinError
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.limits.resources import granted_cores
from coterie.machine.network.addresses import (
    LOOPBACK_HOSTS,
    format_host_port,
    host_of,
    local_address,
    split_host_port,
)
from coterie.machine.processes.child_process import start_process
from coterie.machine.processes.cpu_activity import read_to_end
from coterie.machine.processes.python_command import module_command

AccessReply = Literal["accepted", "refused", "silent"]

DIAL_TIMEOUT_S = 2.0
# These limit silence, because Ray's client takes a long time to load on a busy machine.
ACCESS_TIMEOUT_S = 8.0
COUNT_TIMEOUT_S = 45.0
RECONNECT_S = 10.0
AUTH_TOKEN_VAR = "RAY_AUTH_TOKEN"
AUTH_TOKEN_PATH_VAR = "RAY_AUTH_TOKEN_PATH"
AUTOSCALE_TIMEOUT_S = 600.0  # for nodes that an autoscaler starts, unless the job sets a time


def resolve_ray_job(job: Job) -> Job:
    """Replace each `auto` of a Ray job that is known before the run.

    Raises JobError or JoinError if the cluster cannot be used.
    """
    if find_spec("ray") is None:
        raise JobError(
            "`engine.kind: ray` needs Ray here and on the nodes, but it is not installed. "
            f"{install_remedy('ray')}"
        )
    engine = job.engine
    agents = job.agents
    listen = job.listen
    if engine.address == LOCAL:
        num_fitting = _fit_on_this_machine(engine, agents.local)
    else:
        engine = engine.model_copy(update={"address": find_cluster(engine.address, os.environ)})
        verify_access(engine.address)
        nodes = parse_node_table(
            json.loads(_query_cluster("count", engine.address, COUNT_TIMEOUT_S))
        )
        unlimited_engine = engine.model_copy(update={"most": ALL})
        num_fitting = len(plan_placements(nodes, {}, unlimited_engine, 0.0).slots_to_fill)
        if num_fitting == 0 and agents.local == AUTO:
            raise JobError(
                f"None of the {len(nodes)} nodes of {engine.address} has "
                "the resources that `engine` asks for. Ask for less, or set `agents` to the "
                "number of agents to wait for."
            )
        listen = listen_address(engine.address, listen)
    num_wanted = ALL if agents.local == AUTO else agents.local
    max_agents = num_wanted if engine.most == AUTO else engine.most
    num_local = num_fitting if agents.local == AUTO else agents.local
    if engine.address == LOCAL:
        max_agents = num_local  # other nodes never come
    agent_settings = {**agents.model_dump(), "local": num_local}
    if num_local > num_fitting and "join_timeout_s" not in agents.model_fields_set:
        agent_settings["join_timeout_s"] = AUTOSCALE_TIMEOUT_S
    data = job.model_dump(by_alias=True, mode="json")
    data["share_data"] = job.share_data is not False
    engine_settings = {**engine.model_dump(mode="json"), "most": max_agents}
    return parse_job(
        {**data, "agents": agent_settings, "engine": engine_settings, "listen": listen}
    )


def reach_cluster(address: str) -> str:
    """Return the address of a running Ray cluster, or raise an error if none can be used."""
    require_package("ray", "--engine ray")
    try:
        address = find_cluster(Engine(kind="ray", address=address).address, os.environ)
    except JobError, ValueError:
        address = LOCAL
    if address == LOCAL:
        raise JobError(
            "The pool needs a Ray cluster that is already running. Start one with ray start "
            "--head, or name its HOST:PORT with --ray-address."
        )
    verify_access(address)
    return address


@contextmanager
def watching_nodes(
    address: str, tell: Callable[[str], object]
) -> Iterator[Callable[[], Sequence[Node]]]:
    """Yield a function that returns the living nodes, or none while the cluster is away."""
    nodes: Sequence[Node] = ()
    client = _start_client("watch", address, {})
    is_over = threading.Event()

    def follow() -> None:
        nonlocal nodes, client
        while True:
            with client:
                for line in client.stdout or ():
                    with suppress(ValueError, TypeError, AttributeError):  # Ray prints too.
                        nodes = parse_node_table(json.loads(line))
            if nodes and not is_over.is_set():
                tell(f"warning: The Ray cluster at {address} is away. Check it with ray status.")
            nodes = ()
            if is_over.wait(RECONNECT_S):
                return
            client = _start_client("watch", address, {})

    threading.Thread(target=follow, name="ray-nodes", daemon=True).start()
    try:
        yield lambda: nodes
    finally:
        is_over.set()
        client.kill()


def _fit_on_this_machine(engine: Engine, num_agents: int | Literal["auto"]) -> int:
    """Return the number of agents for a local cluster. Raise JobError if too many."""
    num_cpus = local_cpus()
    num_gpus = len(visible_gpus())
    num_wanted = (num_gpus or 1) if num_agents == AUTO else num_agents
    resources = {CPU: float(num_cpus)} | ({GPU: float(num_gpus)} if num_gpus else {})
    num_fitting = num_fitting_agents(
        Node("", "", resources), engine.model_copy(update={"most": max(1, num_wanted)})
    )
    if num_fitting < num_wanted:
        raise JobError(
            f"The Ray cluster that is started on this machine ({num_cpus} CPUs, {num_gpus} GPUs, "
            f"no custom resources or labels) has room for {num_fitting} of {num_wanted} agents. "
            "Ask for fewer agents or for less per agent in `engine`, or start a cluster with ray "
            "start --head."
        )
    return num_wanted


def local_cpus() -> int:
    """Return the number of CPUs of a cluster that is started on this machine."""
    return max(1, math.ceil(granted_cores()))


def find_cluster(address: str, env: Mapping[str, str], option: str = "engine.address") -> str:
    """Resolve a cluster's address, which may be `auto`. Raise JobError if there is none.

    >>> find_cluster("auto", {"RAY_ADDRESS": "192.0.2.7:6379"})
    '192.0.2.7:6379'
    """
    if address != AUTO:
        return address
    temp_folder = env.get("RAY_TMPDIR") or env.get("TMPDIR") or "/tmp"  # as Ray itself looks for it
    address_file = Path(temp_folder, "ray", "ray_current_cluster")
    found = env.get("RAY_ADDRESS", "")
    if found in ("", AUTO):
        try:
            found = address_file.read_text().strip()
        except OSError:
            raise JobError(
                "This machine is not a node of a Ray cluster. Join one with ray start "
                f"--address=HOST:PORT, name one with {option}, or set {option}=local to start one "
                "here."
            ) from None
    return Engine(kind="ray", address=found).address


def verify_access(address: str) -> None:
    """Raise JoinError unless the cluster accepts this machine's token and no other one."""
    check_listening(address)
    foreign_probe = _start_client(
        "check", address, {AUTH_MODE_VAR: "token", AUTH_TOKEN_VAR: secrets.token_hex(32)}
    )
    # Without a token, Ray's client ends before it connects.
    own_probe = _start_client("check", address, {}) if has_token(os.environ) else foreign_probe
    replies = {probe: _read_reply(probe) for probe in (foreign_probe, own_probe)}
    check_replies(address, replies[own_probe], replies[foreign_probe], os.environ)


def has_token(env: Mapping[str, str]) -> bool:
    """Return whether this machine has a token, or has authentication disabled."""
    return (
        bool(env.get(AUTH_TOKEN_VAR))
        or _token_file(env).is_file()
        or env.get(AUTH_MODE_VAR) == "disabled"
    )


def _token_file(env: Mapping[str, str]) -> Path:
    return Path(env.get(AUTH_TOKEN_PATH_VAR, "~/.ray/auth_token")).expanduser()


def check_listening(address: str) -> None:
    """Raise JoinError if nothing listens at the address."""
    port = address.rpartition(":")[2]
    try:
        socket.create_connection((host_of(address), int(port)), DIAL_TIMEOUT_S).close()
    except OSError as error:
        raise JoinError(
            f"There is no Ray head at {address} ({error}). Check that the cluster is running, and "
            "use the address that ray start --head prints."
        ) from error


def check_replies(
    address: str, own_reply: AccessReply, foreign_reply: AccessReply, env: Mapping[str, str]
) -> None:
    """Raise JoinError unless a head accepts this machine's token and refuses a random one.

    >>> check_replies("192.0.2.7:6379", "accepted", "refused", {})
    """
    if "silent" in (own_reply, foreign_reply):
        raise JoinError(
            f"The server at {address} did not respond as a Ray head within {ACCESS_TIMEOUT_S:.0f} "
            "s. Check the port, and that all nodes have the same version of Ray."
        )
    if own_reply == "refused":
        where = AUTH_TOKEN_VAR if env.get(AUTH_TOKEN_VAR) else _token_file(env)
        found = (
            f"it refused the token in {where}" if has_token(env) else f"there is none in {where}"
        )
        if env.get(AUTH_MODE_VAR) == "disabled":
            found = f"none is sent because of {AUTH_MODE_VAR}=disabled"
        raise JoinError(
            f"The Ray cluster at {address} requires its token, but {found}. Copy "
            f"~/.ray/auth_token from its head, or name a copy with {AUTH_TOKEN_PATH_VAR}."
        )
    if foreign_reply == "accepted" and env.get(AUTH_MODE_VAR) != "disabled":
        raise JoinError(
            f"The Ray cluster at {address} does not require a token, so anybody who reaches it "
            f"can run code on it. Start it with {AUTH_MODE_VAR}=token, or set "
            f"{AUTH_MODE_VAR}=disabled here to use it anyway."
        )


def listen_address(address: str, listen: str) -> str:
    """Return where to listen for agents. Loopback becomes the address facing the head."""
    host, port = split_host_port(listen)
    if host not in LOOPBACK_HOSTS:
        return listen
    return format_host_port(local_address(split_host_port(address)), port)


def _start_client(action: str, address: str, env: Mapping[str, str]) -> subprocess.Popen[str]:
    return start_process(
        module_command("coterie.engines.ray", action, address),
        env={**with_token_auth(os.environ), **env},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE if action == "count" else subprocess.DEVNULL,
        encoding="utf-8",
    )


def _read_reply(probe: subprocess.Popen[str]) -> AccessReply:
    try:
        output = read_to_end(probe, ACCESS_TIMEOUT_S)[0].strip()
    except subprocess.TimeoutExpired:
        return "silent"
    if output and probe.returncode == EXIT_REFUSED:
        raise JobError(output)
    if output == "accepted":
        return "accepted"
    return "refused" if output == "refused" else "silent"


def _query_cluster(action: str, address: str, max_silence_s: float) -> str:
    """Run a client of the cluster and return its output. Raise JoinError if it fails."""
    client = _start_client(action, address, {})
    try:
        output, error_output = read_to_end(client, max_silence_s)
        found = (error_output.strip() or f"code {client.returncode}").rpartition("\n")[2]
    except subprocess.TimeoutExpired:
        output, found = "", f"no response within {max_silence_s:.0f} s"
    if client.returncode != 0:
        raise JoinError(
            f"Cannot connect to the Ray cluster at {address}: {found}. Run this command on one of "
            f"its nodes. To make this machine a node, use: ray start --address={address}"
        )
    return output.strip().rpartition("\n")[2]
