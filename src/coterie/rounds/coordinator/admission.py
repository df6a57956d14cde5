"""Admits new and returning agents, and the parameter server, to a run."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.file_chunks import split_file
from coterie.cluster.transport.control.messages import SERVER
from coterie.errors import JobError
from coterie.leases import check_batch
from coterie.rounds.coordinator.decisions.quality_limits import protect_embeddings
from coterie.rounds.coordinator.group.frozen_weights import files_for_welcome
from coterie.rounds.coordinator.mismatches import find_difference, find_mismatch, note_reference
from coterie.rounds.coordinator.owners import check_sources
from coterie.rounds.coordinator.state.agents import AgentRecord, FailureDetector, device_of
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state.sample_ledger import SampleLedger
from coterie.rounds.coordinator.user_scripts import report_output
from coterie.runs.log import events
from coterie.types import Layout

NUM_RETRIES = 3  # in a row, of a returning agent whose script fails in its set-up
MAX_PARAMETERS = 1 << 50
GRADIENT_HOOK_ERROR = (
    "A parameter has a gradient hook, which would see only one agent's part of the gradient, so "
    "the run could not be exact. Move it into the optimizer's step, train on one agent, or remove "
    "`exact`."
)
QUERY_INTERVAL_S = 1.0


def handle_hello(run: Run, hello: messages.Hello) -> None:
    """Admit an agent or the server, and send it the job."""
    membership = run.membership
    outbox = run.outbox
    if hello.name == SERVER:
        _admit_server(run, hello)
        return
    membership.device_users[device_of(hello)].add(hello.name)
    known = membership.members.get(hello.name)
    is_same = known is not None and known.hello.pid == hello.pid
    if known and is_same and known.hello.endpoint != hello.endpoint:
        known.hello = hello  # the agent now listens for its peers
        return
    if is_same and hello.name in membership.awaiting_reconnect:  # the welcome was lost
        membership.awaiting_reconnect.discard(hello.name)
        outbox.send(hello.name, run.make_welcome(hello.name))
        return
    if run.is_ending or known:
        duplicate = f"an agent named {hello.name} is already connected"
        reason = "the run is ending" if run.is_ending else duplicate
        outbox.send(hello.name, messages.Stop(reason=reason, at_once=True))
        return
    state = "returned" if hello.name in membership.last_pids else "joined"
    membership.last_pids[hello.name] = hello.pid
    membership.absent.discard(hello.name)
    files = files_for_welcome(run)
    run.admit(hello, state, len(files))
    for file, data in files.items():
        for chunk in split_file(-1, file, data):
            outbox.send(hello.name, chunk)


def _admit_server(run: Run, hello: messages.Hello) -> None:
    server = run.membership.server
    if run.is_fenced(hello) or server.hello == hello:  # a repeated query gives a duplicate hello
        return
    if hello.pid != server.pid:  # otherwise it survived a coordinator restart
        server.pid, server.startup_s = hello.pid, run.now_s - server.awaited_since_s
    server.hello, server.detector = hello, FailureDetector(run.now_s)
    run.outbox.log(events.Server(state="joined", pid=hello.pid, seconds=server.startup_s))
    run.outbox.send(SERVER, messages.Welcome(job={}))


def handle_ready(run: Run, name: str, ready: messages.TaskReady) -> None:
    """Record that an agent has built the task."""
    membership = run.membership
    num_parameters = Layout(ready.names, ready.shapes).size
    if len(ready.names) != len(ready.shapes) or num_parameters > MAX_PARAMETERS:
        raise BadMessage(
            f"The model's layout is invalid or too large: it has {len(ready.names)} parameter "
            f"names and the shapes {ready.shapes!r:.80}."
        )
    mismatch = find_mismatch(run, name, ready)
    if mismatch and not run.is_remote(name):
        _dismiss_remote_agents(run, name, ready)
        mismatch = find_mismatch(run, name, ready)
    if mismatch:
        _reject_mismatch(run, name, mismatch)
        return
    if run.layout is None:
        is_shared = run.num_agents > 1 or run.job.agents.remote
        if ready.has_gradient_hooks and run.job.exact and run.job.script is None and is_shared:
            run.fail(GRADIENT_HOOK_ERROR)
            return
        _adopt_task(run, ready)
        if ready.has_fragile_embeddings and is_shared:
            protect_embeddings(run)
    note_reference(run, name, ready)
    member = membership.members[name]
    member.ready = ready
    membership.num_retries_left[name] = NUM_RETRIES
    run.outbox.log(events.Agent(member=name, state="ready", cores=member.hello.cores))
    run.announce_back_off(name)
    machine = (membership.machine_of(name), member.hello.cores)
    is_same_machine = membership.known_machines.get(name) == machine
    membership.known_machines[name] = machine
    if run.has_begun and is_same_machine and name in membership.known_devices:
        member.device = membership.known_devices[name]  # later reports refine this estimate
        member.granted_cores = membership.known_grants.get(name)


def handle_refused(run: Run, name: str, message: messages.JobRefused) -> None:
    """Drop an agent that cannot build the task. Before training has begun, end the run instead."""
    if not run.has_begun:
        report_output(run, name, message.traceback)
        raise JobError(f"{name}: {message.reason}")
    if message.will_retry and run.membership.num_retries_left.get(name, 0) > 0:
        run.membership.num_retries_left[name] -= 1
        reason = f"{message.reason.removesuffix('.')}. It tries again."
        run.outbox.log(events.Agent(member=name, state="left", reason=reason))
    else:
        run.outbox.log(events.Agent(member=name, state="refused", reason=message.reason))
    del run.membership.members[name]


def _adopt_task(run: Run, ready: messages.TaskReady) -> None:
    """Adopt the task of the first agent that is ready as the run's task."""
    num_agents = run.job.agents.num_requested or 1
    if ready.batch is not None and ready.batch < num_agents:
        raise JobError(
            f"The loader's batch size of {ready.batch} is too small for {num_agents} agents, "
            "which each need a sample. Raise `batch_size`, or use fewer agents."
        )
    if ready.batch is None:  # torch has checked the loader of a user's script
        check_batch(run.job.batch, ready.num_train)
    check_sources(run.job, ready.sources, ready.num_train)
    run.layout, run.task_sources = Layout(ready.names, ready.shapes), ready.sources
    run.job = run.job.model_copy(update={"batch": ready.batch or run.job.batch})
    run.progress.ledger = (
        SampleLedger.from_checkpoint(run.resume.meta, ready.num_train)
        if run.resume
        else SampleLedger(num_train=ready.num_train)
    )
    if run.resume:
        run.progress.step_losses.load_checkpoint(run.resume.meta)
    run.results.last_saved_round = run.progress.ledger.committed
    if steps := ready.script_steps:
        num_before = max(0, steps.first - run.progress.ledger.num_steps)
        run.progress.script_steps = steps.model_copy(update={"first": num_before})
        if steps.total > num_before:
            run.limits.expected = {"steps": steps.total - num_before}
    num_parameters = run.layout.size
    run.outbox.log(events.TaskBuilt(num_train=ready.num_train, num_parameters=num_parameters))
    run.outbox.log(events.ModelSignature(**ready.signature.model_dump()))
    if run.job.script is not None:
        run.outbox.log(events.ScriptMode(text=_describe_shared_batches(run, ready)))


def _describe_shared_batches(run: Run, ready: messages.TaskReady) -> str:
    text = "The script runs with shared batches."
    if not ready.counts_steps:  # The adapter of a framework states the batch size itself.
        text += f" The global batch size is {run.job.batch:,}."
    if run.num_agents > 1 and _has_shares(ready):
        text += " Training metrics that it computes itself may cover only one agent's samples."
    return text


def _has_shares(ready: messages.TaskReady) -> bool:
    """Return whether a script's own loop receives only its agent's part of each batch."""
    division = ready.division
    return division is None or (division.cuts != "untested" and not division.divides_calls)


def _dismiss_remote_agents(run: Run, name: str, ready: messages.TaskReady) -> None:
    """Reject remote agents that defined the task before any of the run's own agents was ready."""
    members = run.membership.members
    earlier = {other: each.ready for other, each in members.items() if each.ready}
    if not run.membership.group.members and all(map(run.is_remote, earlier)):
        for other, theirs in earlier.items():
            if reason := find_difference(run, other, theirs, name, ready):
                run.reject_agent(other, reason, is_mismatch=True)
        run.layout = run.first_ready = None


def _reject_mismatch(run: Run, name: str, reason: str) -> None:
    """Leave out an agent that differs, or end a run that cannot begin without it."""
    is_optional = run.job.agents.invited and run.own_agents and run.is_remote(name)
    if not (run.has_begun or is_optional):
        raise JobError(reason)
    run.reject_agent(name, reason, is_mismatch=run.is_remote(name))


def handle_reconnected(run: Run, name: str, message: messages.Reconnected) -> None:
    """Admit an agent that reconnects after it was suspected, or after a coordinator restart."""
    membership = run.membership
    if name in membership.members:
        if name in membership.awaiting_reconnect:  # otherwise this is a duplicate
            membership.awaiting_reconnect.discard(name)
            _catch_up_with(run, name, message)
        return
    if not membership.is_reconnecting and membership.last_pids.get(name) != message.hello.pid:
        # The checkpoint does not contain what this agent holds.
        reason = "the run was resumed from its checkpoint"
        stop = messages.Stop(reason=reason, at_once=True, should_rejoin=True)
        run.outbox.send(name, stop)
        return
    member = AgentRecord(message.hello, FailureDetector(run.now_s), num_connections=0)
    membership.members[name] = member
    membership.device_users[device_of(message.hello)].add(name)
    membership.absent.discard(name)
    if mismatch := find_mismatch(run, name, message.ready):
        _reject_mismatch(run, name, mismatch)
        return
    member.ready, member.device = message.ready, membership.known_devices.get(name)
    member.last_round = message.round
    if kept := run.progress.ledger.kept_chunks.get(name):  # Its next messages will correct this.
        member.keeps_samples = True
        member.arrival.held = frozenset(kept)
    note_reference(run, name, message.ready)
    # An agent that was restarted, and has joined no group since, holds no parameters.
    has_group = name in membership.group.members and message.group_version > 0
    member.has_state = membership.is_reconnecting and has_group
    membership.last_pids[name] = message.hello.pid
    run.outbox.log(events.Agent(member=name, state="returned", pid=message.hello.pid))
    if not membership.is_reconnecting:
        membership.missing.add(name)
        member.is_outdated = True
        run.outbox.send(name, run.status_message_for(name))
        run.announce_back_off(name)
    elif member.has_state:  # otherwise its samples may have been reassigned
        run.progress.commit_reports(message.reports)


def _catch_up_with(run: Run, name: str, message: messages.Reconnected) -> None:
    """Recover the messages of a connected agent that a broken connection may have lost."""
    if run.membership.members[name].ready is None:
        handle_ready(run, name, message.ready)
    elif name in run.membership.group.members:
        run.progress.commit_reports(message.reports)
        run.membership.abort(f"{name} was silent for a while")


@dataclass
class IdentityQueries:
    """Limits how often each unknown sender is asked to identify itself.

    >>> queries = IdentityQueries()
    >>> [queries.is_due("pi", now_s) for now_s in (5.0, 5.5, 6.0)]
    [True, False, True]
    """

    _asked_at_s: dict[Hashable, float] = field(default_factory=dict)

    def is_due(self, sender: Hashable, now_s: float) -> bool:
        """Return whether to ask a sender now, and if so, record the time."""
        if now_s < self._asked_at_s.get(sender, float("-inf")) + QUERY_INTERVAL_S:
            return False
        self._asked_at_s[sender] = now_s
        return True
