"""Applies the agreed result of a round, and reports what this member did.

Legend: N trainable parameters, F those of the current round, K the shared part of them.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from coterie.agents.group import private_parameters
from coterie.agents.group.contribution import Contribution, RoundWork
from coterie.agents.group.deviation import update_norms
from coterie.agents.group.member import GroupMember, RoundResult
from coterie.agents.group.round_report import PendingReport
from coterie.agents.runtime import effects
from coterie.sync import fragments, large_vectors
from coterie.sync.exchange import SyncResult
from coterie.sync.strategy import LocalContribution
from coterie.transport.control.messages import DataWarning
from coterie.types import Layout


def commit_round(
    member: GroupMember, agreed: SyncResult, memory: tuple[Any, ...]
) -> effects.EffectGenerator[None]:
    """Apply what was agreed in the pending synchronisation; from here on the round counts."""
    assert member.pending is not None
    contribution = member.pending.contribution
    yield from report_if_separate(member, contribution.round, member.cohort)
    began_s = yield effects.Now()
    if began_s > member.report_due_s(contribution.round) and not contribution.skip_reason:
        member.pending_report.norms = update_norms(
            member, contribution.work, contribution, agreed.vector_K, agreed.weights
        )
    member.last_result = RoundResult(
        contribution.round, agreed.vector_K, agreed.weights, agreed.private_P
    )
    apply_result(member, contribution, agreed.vector_K, memory)
    yield from finish_round(member, contribution.work, began_s)


def apply_result(
    member: GroupMember, contribution: Contribution, agreed_K: Tensor, memory: tuple[Any, ...]
) -> None:
    """Step on an agreed gradient, or move the global parameters by an agreed update."""
    strategy, layout, learner = member.active_strategy, member.layout, member.learner
    if member.global_params_N is None and not any(member.last_result.weights.values()):
        return  # every user's loop skipped its batch
    update_N = private_parameters.merge_private_values(
        member, contribution, member.last_result.private_P
    )
    global_params_N = update_N if member.global_params_N is None else member.global_params_N
    if large_vectors.applies_in_place(strategy, layout):
        large_vectors.apply_in_place(strategy, agreed_K, global_params_N, memory, contribution.ctx)
        member.memory = memory
        _load_global(member, global_params_N, layout)
        return
    is_counted = member.last_result.weights.get(member.name, 0.0) > 0
    local_contribution = LocalContribution(
        update_N, global_params_N, contribution.payload, is_counted
    )
    update_F, member.memory = strategy.apply(
        agreed_K, local_contribution, memory, layout, contribution.ctx
    )
    if member.global_params_N is None:
        learner.apply_gradient(update_F)
        return
    round_layout = strategy.part(layout, contribution.round)
    global_params_F = fragments.take(global_params_N, layout, round_layout) - update_F
    member.global_params_N = fragments.put(global_params_N, global_params_F, layout, round_layout)
    del global_params_N, local_contribution, update_F  # each may be as large as the model
    _load_global(member, global_params_F, round_layout)


def _load_global(member: GroupMember, global_params_F: Tensor, round_layout: Layout) -> None:
    """Load the new global parameters of a round; after an overlap, mixed with the local ones."""
    learner, layout, every = member.learner, member.layout, member.active_strategy.local_steps
    assert every is not None
    if round_layout == layout and not every.overlap:
        learner.load_vector(global_params_F)
        return
    learner.release_gradients()
    local_params_N, local_params_F = learner.vector(), global_params_F
    if every.overlap:  # it has taken further steps since
        local_params_F = fragments.take(local_params_N, layout, round_layout)
        torch.lerp(global_params_F, local_params_F, every.mix, out=local_params_F)
    for where, inner in fragments.matching_slices(layout, round_layout):
        local_params_N[where] = local_params_F[inner]
    learner.load_vector(local_params_N)


def finish_round(
    member: GroupMember, work: RoundWork, began_s: float
) -> effects.EffectGenerator[None]:
    """Record a round whose result has been applied since `began_s`; report if that is due."""
    now_s = yield effects.Now()
    report = member.pending_report
    member.committed_round, member.pending = work.round, None
    if member.active_strategy.has_local_steps:
        report.exchange_s += now_s - began_s
    else:
        report.add_step_time(now_s - began_s)
    if member.aborted_at_s is not None and member.committed_at_s is not None:
        report.gap_s = now_s - member.committed_at_s
    member.committed_at_s, member.aborted_at_s = now_s, None
    report.add_round(work, member.cohort)
    if work.round == member.digest_round:
        report.digest = member.digest()
    is_due = now_s > member.report_due_s(work.round) or work.round in member.report_rounds
    if is_due or report.gap_s:
        yield from send_report(member)


def report_if_separate(
    member: GroupMember, round_number: int, cohort: tuple[str, ...]
) -> effects.EffectGenerator[None]:
    """Report earlier rounds now if they cannot share a report with this one."""
    if not member.pending_report.can_include(round_number, cohort):
        yield from send_report(member)


def send_report(member: GroupMember) -> effects.EffectGenerator[None]:
    """Report what was done since the last report."""
    message = member.pending_report.to_message(member.membership.version, member.get_granted_cores)
    member.pending_report = PendingReport(started_at_s=(yield effects.Now()))
    if message is not None:
        member.sent_reports.append(message)
        yield effects.SendMessage(message)
    yield from send_remarks(member)


def send_best_weights(member: GroupMember) -> effects.EffectGenerator[None]:
    """Send the best weights that this member holds back, if there are any."""
    if member.best_sender.release():
        yield effects.SendInBackground(member.best_sender.messages)


def send_remarks(member: GroupMember) -> effects.EffectGenerator[None]:
    """Report new warnings about the data."""
    for text in member.remarks.new_remarks():
        yield effects.SendMessage(DataWarning(text=text))
