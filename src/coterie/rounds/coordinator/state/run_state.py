"""The coordinator's state for a run that trains one model.

The state is split into parts that change together. A function takes only the parts that it needs,
so its signature shows what it may change. No part uses sockets, clocks or files. The engine carries
out what is in the outbox.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Literal

from coterie.cluster.transport.control import messages
from coterie.config.job import Job
from coterie.leases import chunk_size
from coterie.planner.cost.goodput import sizes_to_time, solo_samples_per_s
from coterie.planner.cost.run_length import with_run_length
from coterie.planner.deterministic import (
    check_deterministic,
    check_owner_strategy,
    check_script_strategy,
)
from coterie.planner.partition.batch_shares import share_slack
from coterie.planner.partition.pipelines import cuts_of
from coterie.rounds.coordinator.state.agents import RaisedErrors
from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.rounds.coordinator.state.membership import GroupMembership
from coterie.rounds.coordinator.state.planning import Measurements, PlanningState, uses_server
from coterie.rounds.coordinator.state.progress import RunResults, TrainingProgress
from coterie.rounds.coordinator.state.rounds import Rounds
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.types import Layout
from coterie.world import Link, World

PROBE_S = 0.6  # how long agents time their steps
MAX_PRICED_EPOCHS = 100.0  # assumed for a run without a limit in epochs, steps or minutes
TRADED_LIMIT_FACTOR = 4.0  # of the drift and the batch, in a job with `trade_quality`


class Run(BaseRun):
    """The job with its membership, planning, measurements, progress, results and outbox."""

    membership: GroupMembership
    logs_samples = True

    def __init__(
        self,
        job: Job,
        num_agents: int,
        make_rounds: Callable[[Run, Strategy | None], Rounds],
        resume: ResumeState | None = None,
    ) -> None:
        super().__init__(_with_recorded_order(job, resume), num_agents)
        self.resume = resume
        # The protocols use the code that reads this state, so this module cannot import them.
        self._make_rounds = make_rounds
        requested = None if job.strategy == "auto" else parse(job.strategy)
        if job.deterministic and requested is not None:
            check_deterministic(requested)
        if job.script is not None and requested is not None:
            check_script_strategy(requested)
        if requested is not None:
            check_owner_strategy(job, requested)
        self.layout: Layout | None = None
        self.task_sources: tuple[tuple[tuple[str, ...], int], ...] = ()  # see TaskReady
        # The name and the report of the agent with which all later ones are compared.
        self.first_ready: tuple[str, messages.TaskReady] | None = None
        self.membership = GroupMembership(
            uses_server=requested is not None and uses_server(requested),
            has_equal_optimizers=_do_optimizers_start_equal(resume),
        )
        self.planning = PlanningState(requested)
        self.measurements = Measurements()
        self.progress = TrainingProgress(repr(requested) if requested else "")
        self.results = RunResults()
        self.raised_errors = RaisedErrors()
        self.final_failure = ""  # why the run ends once its state is saved

    @property
    def rounds(self) -> Rounds:
        """The round protocol of the current plan. Replanning replaces it, so do not keep it."""
        return self.rounds_for(self.planning.strategy)

    def rounds_for(self, strategy: Strategy | None) -> Rounds:
        """Return the round protocol that this run would use under a strategy."""
        return self._make_rounds(self, strategy)

    @property
    def needs_stable_shares(self) -> bool:
        """Whether a user's loop needs the same rows of every batch."""
        return any(m.ready and m.ready.stable_shares for m in self.membership.members.values())

    @property
    def simulator(self) -> messages.SimulatorUse | None:
        """How agents can divide the work on the task's simulator, or None if it has none."""
        return next((m.ready.simulator for m in self.membership.members.values() if m.ready), None)

    @property
    def has_plain_loss(self) -> bool:
        """Whether the run minimises a loss on stored samples, so that a jump in it is harmful."""
        ready = next((m.ready for m in self.membership.members.values() if m.ready), None)
        return ready is not None and not ready.needs_closure

    @property
    def shares_rollouts(self) -> bool:
        """Whether the agents collect each rollout together, and one of them trains on it."""
        is_free = self.planning.requested_strategy is None
        return is_free and self.simulator is not None and self.simulator.can_share_rollouts

    @property
    def batch_division(self) -> messages.BatchDivision | None:
        """How agents may divide the steps of a script, or None if they may do so freely."""
        stated = (m.ready.division for m in self.membership.members.values() if m.ready)
        return self.progress.batch_division or next(stated, None)

    @property
    def num_whole_parts(self) -> int:
        """The micro-batches in a step if plans must keep them whole, and otherwise 0."""
        division = self.batch_division
        return division.num_parts if division and division.cuts == "never" else 0

    @property
    def has_begun(self) -> bool:
        """Whether a first plan was made."""
        return self.planning.plan is not None

    @property
    def num_committed_samples(self) -> int:
        return self.progress.ledger.num_samples

    @property
    def last_logged_round(self) -> float:
        return self.progress.ledger.last_logged_round

    @property
    def can_relaunch(self) -> bool:
        has_trained = self.has_begun and self.progress.ledger.num_steps > 0
        return self.shares_batches and not has_trained

    @property
    def shares_batches(self) -> bool:
        return self.job.script is not None

    @property
    def main_agent(self) -> str:
        return self.progress.main_agent

    @property
    def script_end_reason(self) -> str:
        return self.progress.script_end_reason

    @property
    def is_interrupted(self) -> bool:
        """Whether the group must be formed again, or the run is to stop."""
        return self.membership.is_aborted or bool(self.stop_reason)

    @property
    def schedule_follows(self) -> Literal["nothing", "loss", "scores"]:
        """What the learning-rate scheduler needs at the end of each epoch."""
        for member in self.membership.members.values():
            if member.ready is not None:
                return member.ready.schedule_follows
        return "nothing"

    @property
    def epoch_scores(self) -> dict[str, float]:
        """The last metrics, if the scheduler needs them."""
        scores = self.results.scores
        return scores.metrics if scores and self.schedule_follows == "scores" else {}

    @property
    def is_epoch_end_awaited(self) -> bool:
        """Whether the next epoch must wait until the scheduler has the last one's results."""
        ledger = self.progress.ledger
        is_new = ledger.next_epoch not in ledger.free
        is_known = ledger.next_epoch <= self.progress.num_ended_epochs
        return is_new and not is_known and self.schedule_follows != "nothing"

    @property
    def world(self) -> World:
        """The estimated devices, and the links among them."""
        cost = self.measurements.sync_cost
        probed = self.probed_world
        links = tuple(replace(k, bytes_per_s=k.bytes_per_s / cost.slope) for k in probed.links)
        return replace(probed, links=links, meeting_s=self.measurements.sync_overhead_s)

    @property
    def probed_world(self) -> World:
        """The estimated devices with the links as probed, not corrected by synchronisations."""
        members = self.membership.members.values()
        batch = self.job.batch
        paid = self._paid_data_fractions()
        measured = [
            m.device.with_data_cost(m.data_s, batch, paid.get(m.device.name, 1.0))
            for m in members
            if m.device
        ]
        devices = [self.membership.as_observed(device) for device in measured]
        devices = [self.membership.survey.with_server_link(device) for device in devices]
        names = frozenset(device.name for device in devices)
        hosts = {name: self.membership.host_of(name) for name in self.membership.members}
        links = [
            replace(link, is_local=True) if hosts[link.a] == hosts[link.b] else link
            for link in self.measurements.links.values()
            if link.joins(names)
        ]
        costs = next((m.ready.sample_costs for m in members if m.ready), ())
        division = self.batch_division
        world = World(
            tuple(sorted(devices, key=lambda d: d.name)),
            tuple(sorted(links, key=lambda k: (k.a, k.b))),
            self.job.batch,
            self.progress.ledger.num_train,
            chain=self.measurements.model_layers,
            learned=self.measurements.efficiency.estimates,
            cut_off=self.membership.unreachable_pairs(names),
            fluctuation=self.measurements.fluctuation.fluctuation,
            time_factors=self.measurements.prediction_errors.factors,
            use_all=self.job.agents.use_all or self.shares_rollouts,
            num_whole_parts=self.num_whole_parts,
            num_step_exchanges=division.num_exchanges if division else 0,
            step_exchange_bytes=division.exchanged_bytes if division else 0,
            share_slack=0.0 if self.job.deterministic else share_slack(costs, batch),
            trades_quality=self.job.trade_quality,
            can_scale_steps=all(m.ready.can_scale_steps for m in members if m.ready),
            has_batch_norm=any(m.ready.has_batch_norm for m in members if m.ready)
            and not (self.job.trade_quality or self.planning.requested_strategy),
            has_padding_row=any(m.ready.has_padding_row for m in members if m.ready),
            has_only_gpus=all(m.hello.device != "cpu" for m in members),
        )
        return self.with_quality_limits(
            with_run_length(world, self.job.until, self.job.has_patience)
        )

    @property
    def learning_rate(self) -> float:
        """The last reported learning rate, or 1 if there is none."""
        rate = self.progress.learning_rate
        return 1.0 if rate is None else rate

    def with_quality_limits(self, world: World) -> World:
        """Return the world with the current limits from the measured drift and gradient noise."""
        step = self.progress.ledger.num_steps
        max_load = self.measurements.drift.max_load(self.learning_rate, step)
        max_batch_factor = self.measurements.noise.max_batch_factor(step)
        if world.trades_quality:
            max_load = max_load and TRADED_LIMIT_FACTOR * max_load
            max_batch_factor *= TRADED_LIMIT_FACTOR
        return replace(world, max_load=max_load, max_batch_factor=max_batch_factor)

    def keeps_samples(self, name: str) -> bool:
        """Return whether local steps lease an agent mostly the samples that it has received."""
        member = self.membership.members.get(name)
        has_own_order = self.job.script or self.job.deterministic or len(self.task_sources) > 1
        return member is not None and member.keeps_samples and not has_own_order

    def _paid_data_fractions(self) -> dict[str, float]:
        """Return which fraction of its further samples each agent that keeps them must receive."""
        members = self.membership.members
        keepers = [name for name in members if members[name].device and self.keeps_samples(name)]
        if not keepers:
            return {}
        speeds = self._solo_speeds()
        total_per_s = sum(speeds.values())
        num_train = self.progress.ledger.num_train
        num_epochs = max(1.0, self._num_epochs_left(total_per_s))
        fractions = {}
        for name in keepers:
            num_held = len(members[name].arrival.held) * chunk_size(num_train)
            num_needed = num_train * speeds[name] / total_per_s
            fractions[name] = max(0.0, 1 - num_held / num_needed) / num_epochs
        return fractions

    def _solo_speeds(self) -> dict[str, float]:
        members = self.membership.members.items()
        return {n: solo_samples_per_s(m.device, self.job.batch) for n, m in members if m.device}

    def _num_epochs_left(self, samples_per_s: float) -> float:
        num_train = self.progress.ledger.num_train
        epochs_per_unit = {
            "epochs": 1.0,
            "steps": self.job.batch / num_train,
            "minutes": 60 * samples_per_s / num_train,
        }
        left = (
            (self.job.until.get(unit, math.inf) - done) * epochs_per_unit[unit]
            for unit, done in self.done().items()
        )
        return min(MAX_PRICED_EPOCHS, *left)

    @property
    def is_data_arriving(self) -> bool:
        """Whether a transfer of samples distorts what is measured, and will end in time to matter.

        The links and the plan are judged as they are if it lasts for most of the remaining run.
        """
        plan = self.planning.plan
        ledger = self.progress.ledger
        if plan is None or not ledger.kept_chunks:
            return False
        per_s = plan.throughput_per_s
        left_s = self._num_epochs_left(per_s) * ledger.num_train / per_s
        for name in filter(self.keeps_samples, plan.shares):
            arrival = self.membership.members[name].arrival
            if arrival.began_s is not None:
                num_missing = len(set(ledger.kept_chunks.get(name, ())) - arrival.held)
                if num_missing < arrival.chunks_per_s(self.now_s) * left_s / 2:
                    return True
        return False

    @property
    def elapsed_s(self) -> float:
        """The time since the first plan."""
        return self.now_s - self.training_began_s if self.has_begun else 0.0

    def done(self) -> dict[str, float]:
        """Return the epochs, steps and minutes so far, as `until` counts them."""
        ledger = self.progress.ledger
        return {
            "epochs": ledger.num_epochs_learned,
            "steps": float(ledger.num_steps),
            "minutes": self.trained.total_s(self.elapsed_s) / 60,
        }

    def fraction(self) -> float:
        """Return how much of its nearest limit the run has reached, from 0 to 1."""
        return self.limits.fraction(self.done()) or 0.0

    def note_evaluation(self, seconds: float) -> None:
        """Record that training has just waited for an evaluation."""
        self.progress.non_training_times.append((self.now_s - seconds, self.now_s))
        self.measurements.throughput.note_evaluation(seconds)

    def reached_goal(self) -> str:
        """Describe how the last evaluation ends the run, or return ""."""
        metrics = self.results.scores.metrics if self.results.scores else {}
        return self.limits.reached({}, metrics) or self.patience[""].reached()

    def reached_limit(self) -> str:
        """Describe the limit of `until` that is reached, or return ""."""
        if goal := self.reached_goal():
            return goal
        is_nobody_awaited = self.membership.members.keys().isdisjoint(self.progress.awaited_scripts)
        # An awaited script may still be evaluating.
        if self.progress.script_end_reason and is_nobody_awaited:
            return self.progress.script_end_reason
        return self.limits.reached(self.done())

    def speaks_for_all(self, name: str) -> bool:
        """Return whether an agent's reports on the whole run, such as its metrics, count.

        Those of a remote agent count only if the group contains no agent that the run has started,
        or if a script's main process has moved to it.
        """
        membership = self.membership
        present = filter(membership.members.__contains__, membership.group.members)
        is_chosen = name == self.progress.main_role.agent
        return not self.is_remote(name) or is_chosen or all(map(self.is_remote, present))

    def rank_for_main_process(self, name: str) -> tuple[bool, bool]:
        """Return a sort key that puts first the agent that should print, evaluate and save."""
        return name != self.progress.main_role.agent, self.is_remote(name)

    def has_work(self, name: str) -> bool:
        """Return whether an agent is in the group, or has uncommitted rounds of an earlier one."""
        in_group = name in self.membership.group.members
        return in_group or self.progress.ledger.has_leases(name)

    def set_link(self, link: Link, is_assumed: bool) -> None:
        """Replace the estimate of a link, and note whether it remains to be measured."""
        pair = frozenset((link.a, link.b))
        self.measurements.links[pair] = link
        assumed = self.membership.survey.assumed
        (assumed.add if is_assumed else assumed.discard)(pair)

    def make_welcome(self, name: str = "", num_files: int = 0) -> messages.Welcome:
        """Return an agent's welcome. If its script has worked before, it may retry its set-up."""
        may_retry = self.has_begun and self.membership.num_retries_left.get(name, 0) > 0
        return super().make_welcome(name, num_files).model_copy(update={"may_retry": may_retry})

    def make_step_probe(self) -> messages.ProbeSteps:
        """Return a request to time steps at two batch sizes."""
        sizes = sizes_to_time(self.job.batch)
        cuts = cuts_of(self.planning.requested_strategy)
        return messages.ProbeSteps(batch_sizes=sizes, seconds=PROBE_S, cuts=cuts)

    def stop_message(self) -> messages.Stop:
        """Return the message that tells agents why the run is over."""
        reason = self.stop_reason or self.reached_limit()
        signal: messages.StopSignal | None = None
        if reason == INTERRUPTED and self.job.script is not None:
            signal = "SIGTERM" if self.is_terminated else "SIGINT"
        return messages.Stop(reason=reason, at_once=bool(self.final_failure), signal=signal)

    def has_final_weights(self, name: str) -> bool:
        """Return whether an agent holds the trained weights at the end of training."""
        membership = self.membership
        return self.has_begun and name in membership.up_to_date and name in membership.group.members

    def stop_message_for(self, name: str) -> messages.Stop:
        """Return one agent's stop message. A script with outdated weights stops at once."""
        stop = self.stop_message()
        if self.job.script is None or name == messages.SERVER or self.has_final_weights(name):
            return stop
        return stop.model_copy(update={"at_once": True})

    def fail_after_saving(self, reason: str, traceback: str = "") -> None:
        """Stop training, save a checkpoint if anything was trained, and then fail."""
        self.failure_traceback = traceback
        if not self.has_begun:
            self.fail(reason)
            return
        self.final_failure = reason
        self.stop_reason = self.stop_reason or reason
        self.membership.abort(reason)

    def status_message_for(self, name: str) -> messages.Membership | messages.Stop:
        """Return the current group for a returning agent, or a stop message at the end."""
        if self.is_ending:
            return self.stop_message_for(name)
        return self.membership.group_message_for(name)

    def is_training_on(self, name: str) -> bool:
        return self.has_begun and name in self.membership.group.members

    def reject_agent(self, name: str, reason: str, is_mismatch: bool = False) -> None:
        """Refuse an agent that cannot take part."""
        self.outbox.send(name, messages.Stop(reason=reason, at_once=True, is_mismatch=is_mismatch))
        self.outbox.log(events.Agent(member=name, state="refused", reason=reason))
        self.membership.survey.forget(name)
        self.planning.left_out.discard(name)
        del self.membership.members[name]

    def dismiss(self, name: str) -> None:
        """Dismiss an agent that has asked to leave."""
        self.outbox.send(name, messages.Dismissal())
        self.lose_agent(name, messages.LeaveRequest.REASON)

    def lose_agent(self, name: str, reason: str) -> None:
        """Continue without an agent whose process has ended, or is about to."""
        membership = self.membership
        membership.reported_dead.add(name)
        if (member := membership.find(name)) is None:
            return
        if member.device is not None:
            membership.known_devices[name] = member.device
            membership.known_grants[name] = member.granted_cores
        if self.job.agents.in_pool and name in self.planning.left_out:
            membership.known_machines.pop(name, None)  # If it returns, it is measured again.
        was_needed = self.remove_member(name)
        self.has_agent_left = reason == messages.LeaveRequest.REASON
        was_suspected = membership.suspects.pop(name, None) is not None
        if name in self.progress.finished_guests:  # this is no failure
            self.progress.finished_guests.discard(name)
            membership.missing.discard(name)
            self.outbox.log(events.Agent(member=name, state="left", reason="its script ended"))
            return
        self.outbox.log(events.Agent(member=name, state="lost", reason=reason))
        membership.num_lost += was_needed or was_suspected
        if was_needed and not (self.has_agent_left and self.job.agents.in_pool):
            membership.count_failure(name, self.now_s, reason)

    def remove_member(self, name: str) -> bool:
        """Remove an agent, and return whether it had work."""
        membership = self.membership
        if name not in membership.members:
            return False
        membership.forget_links(name)
        del membership.members[name]
        membership.awaiting_reconnect.discard(name)
        membership.missing.add(name)
        membership.up_to_date.discard(name)
        self.planning.left_out.discard(name)
        awaited = self.results.awaited_best
        if awaited is not None and awaited.member == name and self.job.script is None:
            text = f"The model is evaluated again, because {name} had not sent its best weights."
            self.outbox.log(events.Note(text=text))
        self.results.drop_files_of(name)
        if had_work := self.has_work(name):
            membership.is_aborted = self.results.has_shrunk_since_save = True
        return had_work

    def send_to_group(self, message: messages.WireMessage) -> None:
        """Send a message to every connected agent of the group, and to its server."""
        if self.membership.server.hello is not None:
            self.outbox.send(messages.SERVER, message)
        for name in self.membership.group.members:
            if name in self.membership.members:
                self.outbox.send(name, message)


def _with_recorded_order(job: Job, resume: ResumeState | None) -> Job:
    """Return the job with the sample order to which a checkpoint's positions refer."""
    if job.script is None or resume is None:
        return job
    order = (resume.meta.get("job", {}).get("script") or {}).get("order", job.script.order)
    return job.model_copy(update={"script": job.script.model_copy(update={"order": order})})


def _do_optimizers_start_equal(resume: ResumeState | None) -> bool:
    """Return whether all optimizers start equal. Local steps make them differ."""
    strategy_text = str(resume.meta.get("strategy", "")) if resume else ""
    return not strategy_text.startswith("chain") or not parse(strategy_text).has_local_steps
