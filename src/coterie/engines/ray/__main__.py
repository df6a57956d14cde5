"""Starts agents on the nodes of a Ray cluster.

This runs as its own process, `python -m coterie.engines.ray place RUN ENDPOINT PID`, because a Ray
client exits with its cluster and the coordinator must not. On each node, an actor starts and
watches an agent. The agent connects to the coordinator by itself, and outlives both the actor and
Ray. Commands arrive on stdin and reports go to stdout, each as one line of JSON.
"""

from __future__ import annotations

import hashlib
import json
import os
import queue
import sys
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any

import ray
from ray.exceptions import AuthenticationError, RayError, RayTaskError
from ray.util.placement_group import PlacementGroup, placement_group, remove_placement_group
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from coterie.cluster.transport.control.admission import OWN_KEY_FILE
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.workspaces.inside import EXIT_CANNOT_RUN
from coterie.cluster.workspaces.node_workspace import ProjectAccess
from coterie.cluster.workspaces.project_offer import ProjectOffer
from coterie.config.engine import LOCAL
from coterie.config.hidden_secrets import hide_values
from coterie.config.job import Job, load_job
from coterie.engines.ray import placement
from coterie.engines.ray.actor_errors import failure_reason
from coterie.engines.ray.cluster_probe import local_cpus
from coterie.engines.ray.node_agent import AgentLaunchSpec, NodeAgent
from coterie.engines.ray.placement import SLOW_START_S, AgentPlacement, AgentSlot, Node
from coterie.errors import EXIT_REFUSED, JobError
from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.private_names import require, resolve
from coterie.machine.network.addresses import address_towards
from coterie.machine.processes.child_process import describe_exit
from coterie.machine.processes.parent_process import die_with_parent

TICK_S, NODE_CHECK_S = 0.2, 1.0  # between two checks of the agents, and of the nodes
ACTOR_TIMEOUT_S = 2.0  # the wait for an actor to return its agent's process ID
SHUTDOWN_TIMEOUT_S = 3.0  # for all agents together
ACCESS_TIMEOUT_S = 5.0
CHECK_TIMEOUT_S = 10.0  # for the last reports of all nodes, of which some may be gone
OBJECT_STORE_BYTES = 100_000_000  # for a local cluster, where only data sets use the object store
SPREAD_STRATEGY = "STRICT_SPREAD"


def check_access(address: str) -> str:
    """Return "accepted" or "refused", depending on how the head treats this token."""
    try:
        client = resolve("ray._raylet:GcsClient")(address=address)
        read = require("ray", client, "internal_kv_get")
        read(b"session_name", b"session", timeout=ACCESS_TIMEOUT_S)
    except AuthenticationError:
        return "refused"
    return "accepted"


def connect(address: str) -> str:
    """Connect to a cluster or start a local one, and return its address."""
    options = {"log_to_driver": False, "logging_level": "ERROR"}
    context = _start_cluster(options) if address == LOCAL else ray.init(address=address, **options)
    return str(context.address_info["gcs_address"])


def _start_cluster(options: dict[str, Any]) -> Any:
    """Start Ray on this machine, without its queries to the metadata services of clouds.

    Without a dashboard, the API server only gathers usage statistics. It queries those services
    even if the statistics are off, and Ray has no option to leave it out.
    """
    node = resolve("ray._private.node:Node")
    require("ray", node, "start_api_server")
    os.umask(0o077)  # without it, all users can read the token that Ray writes
    with patched(node, "start_api_server", lambda *_, **__: None):
        return ray.init(
            address=LOCAL,
            include_dashboard=False,
            object_store_memory=OBJECT_STORE_BYTES,
            num_cpus=local_cpus(),
            resources={"TPU": 0},  # Ray would ask Google's service about a TPU that it finds.
            **options,
        )


class AgentPlacer:
    """Keeps an agent running on every node that the job asks for."""

    def __init__(self, job: Job, run_folder: Path, endpoint: str, out: IO[str]) -> None:
        self._job = job
        self._endpoint = endpoint
        self._out = out
        key = JoinKey.read(run_folder / OWN_KEY_FILE)
        self._key = key.text()
        self._run_id = hashlib.sha256(key.server_public).hexdigest()[:16]
        self._cluster = connect(job.engine.address)
        self._placements: dict[str, AgentPlacement] = {}
        self._actors: dict[str, Any] = {}
        self._exit_refs: dict[Any, str] = {}  # agents by the reference to their exit code
        self._nodes: tuple[Node, ...] = ()
        self._next_node_check_s = 0.0
        self._node_request: PlacementGroup | None = None
        self._requested_nodes: tuple[int, str] | None = None  # how many, beside which nodes
        self._slow_starts_reported: set[str] = set()
        self._offer: ProjectOffer | None = None
        self._project: ProjectAccess | None = None
        self._lack_refs: dict[Any, str] = {}  # agents by the reference to what they have missed
        self._reported_lacks: set[str] = set()

    def offer(self, offer: ProjectOffer, stack: ExitStack) -> None:
        """Let the nodes fetch the project until the stack is closed."""
        self._offer = offer
        self._project = stack.enter_context(offer.serving(address_towards(self._cluster)))
        if text := offer.describe():
            self._report("offered", text=text)

    def serve(self, commands: queue.SimpleQueue[dict[str, Any] | None]) -> None:
        """Place and watch agents until the run is over or the coordinator has ended."""
        self._report("connected", cluster=self._cluster)
        while True:
            with suppress(queue.Empty):
                while True:
                    command = commands.get_nowait()
                    if command is None:
                        return  # the coordinator has ended; another one adopts the agents
                    if "end" in command:
                        self._end_agents()
                        return
                    if "check" in command:
                        self._check_lacks(CHECK_TIMEOUT_S, is_last=True)
                        if self._offer and (text := self._offer.missed_result()):
                            self._report("fatal", text=text)
                        self._report("checked", silent=sorted({*self._lack_refs.values()}))
                    else:
                        self._kill_agent(command["kill"])
            self._check_lacks(0.0)
            self._check_agents()
            if time.monotonic() >= self._next_node_check_s:
                self._refresh_nodes()
            self._place_agents()

    def _report(self, kind: str, **fields: Any) -> None:
        print(json.dumps({"kind": kind, **fields}), file=self._out, flush=True)

    def _refresh_nodes(self) -> None:
        """Read the node table, and report agents whose nodes are lost or full."""
        now_s = time.monotonic()
        self._next_node_check_s = now_s + NODE_CHECK_S
        previous_ids = {node.id for node in self._nodes}
        self._nodes = placement.parse_node_table(ray.nodes())
        living_ids = {node.id for node in self._nodes}
        for name, agent_placement in self._placements.items():
            if agent_placement.slot.node_id in previous_ids - living_ids:
                self._report("unreachable", member=name, reason="Ray has lost its node")
            is_starting = not agent_placement.pid and agent_placement.restart_at_s is None
            is_slow = is_starting and now_s > agent_placement.starts.started_s + SLOW_START_S
            is_new = name not in self._slow_starts_reported
            if is_slow and is_new and agent_placement.slot.node_id in living_ids:
                self._slow_starts_reported.add(name)
                text = f"The node of {name} has had no room for it for {SLOW_START_S:.0f} s."
                self._report("warning", text=f"{text} Check the cluster with ray status.")

    def _place_agents(self) -> None:
        plan = placement.plan_placements(
            self._nodes, self._placements, self._job.engine, time.monotonic()
        )
        for slot in plan.slots_to_fill:
            self._start_agent(slot)
        self._request_nodes(plan.num_missing)

    def _start_agent(self, slot: AgentSlot) -> None:
        self._placements[slot.name] = placement.next_placement(
            slot, self._placements.get(slot.name), time.monotonic()
        )
        code_args = ("--accept-code",) if self._job.agents.ship else ()
        spec = AgentLaunchSpec(
            self._run_id, slot.name, self._endpoint, self._key, self._job.root, slot.num_threads,
            code_args, self._cluster, self._job.agents.memory, self._project,
        )  # fmt: skip
        engine = self._job.engine
        node_affinity = NodeAffinitySchedulingStrategy(slot.node_id, soft=False)
        actor = (
            ray.remote(NodeAgent)
            .options(
                num_cpus=slot.num_cpus, num_gpus=slot.num_gpus,
                resources=engine.resources or None, scheduling_strategy=node_affinity,
                max_concurrency=4,
            )
            .remote(spec)
        )  # fmt: skip
        self._actors[slot.name] = actor
        self._exit_refs[actor.watch.remote()] = slot.name

    def _request_nodes(self, num_missing: int) -> None:
        """Ask an autoscaler for nodes, with a placement group that excludes known ones."""
        ids = ",".join(node.id for node in self._nodes)
        requested = (num_missing, ids) if num_missing else None
        if requested == self._requested_nodes:
            return
        if self._node_request is not None:
            remove_placement_group(self._node_request)
            self._node_request = None
        self._requested_nodes = requested
        if num_missing:
            engine = self._job.engine
            bundle = placement.requested_resources(self._placements, engine)
            label_selector = {**engine.labels, "ray.io/node-id": f"!in({ids})"}
            self._node_request = placement_group(
                [bundle] * num_missing,
                strategy=SPREAD_STRATEGY,
                bundle_label_selector=[label_selector] * num_missing,
            )
            self._report("requested", num=num_missing)

    def _check_agents(self) -> None:
        """Report agents that have ended or started."""
        if not self._exit_refs:
            time.sleep(TICK_S)
        else:
            done, _ = ray.wait(list(self._exit_refs), num_returns=1, timeout=TICK_S)
            for reference in done:
                self._handle_exit(self._exit_refs.pop(reference), reference)
        for name, agent_placement in self._placements.items():
            if not agent_placement.pid and agent_placement.restart_at_s is None:
                self._check_started(name, agent_placement)

    def _check_lacks(self, timeout_s: float, is_last: bool = False) -> None:
        """Report the variables and files that the job has missed on its nodes."""
        if self._offer is None:
            return
        living_ids = {node.id for node in self._nodes}
        asked = set() if is_last else {*self._lack_refs.values()}
        for name, each in self._placements.items():
            if each.pid and each.slot.node_id in living_ids and name not in asked:
                self._lack_refs[self._actors[name].lacked.remote()] = name
        if not self._lack_refs:
            return
        done, _ = ray.wait([*self._lack_refs], num_returns=len(self._lack_refs), timeout=timeout_s)
        for reference in done:
            name = self._lack_refs.pop(reference)
            with suppress(RayError):
                for is_fatal, text in self._offer.judge(name, ray.get(reference)):
                    if text not in self._reported_lacks:
                        self._reported_lacks.add(text)
                        self._report("fatal" if is_fatal else "warning", text=text)

    def _check_started(self, name: str, agent_placement: AgentPlacement) -> None:
        """Report an agent whose process has started."""
        with suppress(RayError):
            agent_placement.pid = ray.get(self._actors[name].pid.remote(), timeout=TICK_S)
            self._slow_starts_reported.add(name)  # It has room, but may be fetching the project.
            if agent_placement.pid:
                node = agent_placement.slot.node_id[:8]
                self._report("placed", member=name, node=node, pid=agent_placement.pid)

    def _handle_exit(self, name: str, reference: Any) -> None:
        agent_placement = self._placements[name]
        now_s = time.monotonic()
        try:
            exit_code, last_line = ray.get(reference)
        except RayError as error:
            agent_placement.record_exit(placement.EXIT_LOST, now_s)
            reason = failure_reason(error)
            if isinstance(error, RayTaskError) and not agent_placement.pid:
                self._report_end(name, f"could not be started: {reason}")
            else:  # the agent may have outlived its actor
                self._report("unreachable", member=name, reason=f"Ray: {reason}")
            return
        agent_placement.record_exit(exit_code, now_s)
        last_line = hide_values(last_line)
        reason = last_line.removeprefix("coterie: ")
        refusal = f"The Ray node of {name} cannot run the job. {reason}"
        if exit_code == EXIT_CANNOT_RUN:
            self._check_lacks(ACTOR_TIMEOUT_S, is_last=True)
            self._report("fatal", text=refusal)
        elif exit_code == EXIT_REFUSED and not self._has_enough_nodes():
            self._report("refused", text=refusal)
        log_suffix = f": {last_line}" if last_line and exit_code > 0 else ""
        self._report_end(name, describe_exit(exit_code) + log_suffix)

    def _has_enough_nodes(self) -> bool:
        """Return whether the nodes that have not refused the job suffice for its start."""
        engine = self._job.engine.model_copy(update={"most": self._job.agents.local})
        plan = placement.plan_placements(self._nodes, self._placements, engine, time.monotonic())
        return not plan.num_missing

    def _report_end(self, name: str, reason: str) -> None:
        num_starts = self._placements[name].starts.num_starts
        self._report("ended", member=name, reason=reason, num_starts=num_starts)

    def _kill_agent(self, name: str) -> None:
        """Kill an agent, if its node can be reached."""
        with suppress(RayError, KeyError):
            actor = self._actors[name]
            pid = ray.get(actor.pid.remote(), timeout=ACTOR_TIMEOUT_S)
            actor.kill.remote(pid)

    def _end_agents(self) -> None:
        self._request_nodes(0)
        end_refs = [actor.end.remote() for actor in self._actors.values()]
        if end_refs:
            with suppress(RayError):
                ray.wait(end_refs, num_returns=len(end_refs), timeout=SHUTDOWN_TIMEOUT_S)


def _read_commands(commands: queue.SimpleQueue[dict[str, Any] | None]) -> None:
    for line in sys.stdin:
        commands.put(json.loads(line))
    commands.put(None)


def place_agents(run_folder: str, endpoint: str, parent_pid: str, project: str = "") -> None:
    """Place agents for a coordinator until the run is over or the coordinator has ended."""
    die_with_parent(int(parent_pid))
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # other output goes to the log
    commands: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
    threading.Thread(target=_read_commands, args=(commands,), daemon=True).start()
    job = load_job(Path(run_folder, "job.yaml"))
    offer = ProjectOffer(job, Path(run_folder)) if project else None
    placer = AgentPlacer(job, Path(run_folder), endpoint, out)
    with ExitStack() as stack:
        if offer:
            placer.offer(offer, stack)
        placer.serve(commands)
    ray.shutdown()


def main(command: str, *arguments: str) -> int:
    """Run check ADDRESS, count ADDRESS, watch ADDRESS or place RUN ENDPOINT PID [project]."""
    if command == "check":
        try:
            print(check_access(*arguments))
        except JobError as error:
            print(error)
            return EXIT_REFUSED
    elif command == "count":
        connect(*arguments)
        print(json.dumps(ray.nodes(), default=str))
    elif command == "watch":  # Printing fails once its reader has ended.
        connect(*arguments)
        while True:
            print(json.dumps(ray.nodes(), default=str), flush=True)
            time.sleep(NODE_CHECK_S)
    else:
        place_agents(*arguments)
    return 0


if __name__ == "__main__":
    from coterie.engines.ray import __main__ as itself

    sys.exit(itself.main(*sys.argv[1:]))
