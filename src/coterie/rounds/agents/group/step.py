"""One training round on one agent, from top to bottom: compute, encode, exchange, apply.

1. `compute` produces the agent's update: a gradient, or the parameters after local steps.
2. `encode` passes it through the strategy's transforms, such as a codec.
3. `exchange` combines it with the updates of the other agents.
4. `apply` steps the optimizer on the result, or moves the global parameters by it.

An aborted exchange is repeated with the same contribution in the next group, so a lost agent costs
the others no computation. Only a script's step is computed again. Two fast paths do all four at
once within `compute`: an agent that trains alone, and a plain all-reduce during the backward pass.

Shape suffixes: N trainable parameters, F those of the round's fragment, K the shared part of these.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import cast

import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import RoundSkipped
from coterie.cluster.transport.data.nccl import have_own_gpus
from coterie.errors import Aborted, NonFiniteError, TrainingError
from coterie.leases import Lease
from coterie.machine.compute.host_copies import start_copy_to_host
from coterie.machine.dependencies.torch_internals import tree_map
from coterie.rounds.agents.group import judging, private_parameters, server_client
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.recovery import wait_for_membership
from coterie.rounds.agents.group.rollouts import share_rollout
from coterie.rounds.agents.group.round_state import (
    NO_RESULT,
    Agreement,
    Batches,
    Computation,
    Contribution,
    Outcome,
    PendingSync,
    RoundResult,
    RoundWork,
    UpdateNorms,
)
from coterie.rounds.agents.group.worker_groups import (
    between_fast_groups,
    fast_group_steps,
    pipeline_steps,
    undo_if_aborted,
)
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.effects import EffectGenerator
from coterie.sync import fragments, large_vectors
from coterie.sync.collective_ops import Collective
from coterie.sync.exchange import NoContributions, Reduce, RoundContext, SyncResult
from coterie.sync.groups import Islands, Pipeline
from coterie.sync.strategy import LocalContribution, Memories
from coterie.training.outliers import largest_value
from coterie.training.parameter_vector import (
    clear_marks,
    mark_missing,
    marked_missing,
    zero_gradients,
)
from coterie.training.user_loop import LoopEnded, RoundPlan, StepSkipped
from coterie.types import Layout, Message

MIN_WEIGHT = 1e-30  # negligible, but still above zero as a float32
NO_LEASE = Lease((), 1)
# A round waits for its GPU's clock only after the computation and after the optimizer's step.
HOST_TIME = effects.Now(awaits_device=False)


def train_round(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> EffectGenerator[Outcome]:
    """Make one attempt at a round: compute this agent's update, exchange it, and apply the result.

    Every agent of the group calls this with the same round and leases. An agent without samples
    in the round calls it too, because it needs the result.

    Returns:
        COMMITTED if the result has been applied, IN_BACKGROUND if the exchange overlaps with the
        next round, or RESTART if the group has changed and the caller has to try again.

    Raises:
        Aborted: If the round was interrupted, as by the loss of an agent. Wait for the next
            membership. If `member.pending` then still holds this round's contribution, call
            `synchronize`, which exchanges it without computing it again.
    """
    strategy = member.active_strategy
    if strategy.exchange.quorum:
        was_closed = yield from _accept_closed_round(member, round_number, leases)
        if was_closed:
            return Outcome.COMMITTED
    work = begin_round(member, round_number, data_epoch, leases)
    can_abort = member.pending is None and member.learner.setup.user_loop is None
    if member.receives_samples and work.batches and can_abort:
        yield effects.AwaitSamples(work.batches[0])  # A wait within a step cannot be aborted.
    yield from _replace_prefetched_batch(member, data_epoch)
    update_N = yield from compute(member, work)
    if isinstance(update_N, Outcome):
        return update_N
    # No local variable keeps the update or the contribution, which may be as large as the model.
    member.pending = PendingSync((yield from encode(member, work, update_N)), commit)
    del update_N
    member.cohort = member.shares(leases).cohort
    if strategy.overlap:
        collective = build_collective(member, member.pending.contribution)
        member.pending.collective = yield effects.StartCollective(collective)
        return Outcome.IN_BACKGROUND
    yield from synchronize(member)
    return Outcome.COMMITTED


def synchronize(member: GroupMember) -> EffectGenerator[None]:
    """Exchange the pending contribution, or wait for its exchange to end, and apply the result.

    Call this only while `member.pending` is set. The result is applied at most once, because
    committing it clears `member.pending`.

    Raises:
        Aborted: If the group has failed. If that happened during the exchange, nothing has been
            applied and the contribution is still pending. If it happened afterwards, the round is
            committed.
    """
    assert member.pending is not None
    began_s = yield HOST_TIME
    agreed, memory = yield from _exchange_without_outliers(member, member.pending)
    contribution = member.pending.contribution
    abort = yield from _confirm_result(member)
    contribution.work.exchange_s += (yield HOST_TIME) - began_s
    if member.path.computation is not Computation.PIPELINE:  # it trains on its spares' samples too
        counted = tuple(name for name in member.cohort if agreed.weights.get(name, 0.0) > 0)
        member.cohort = counted or member.cohort
    if contribution.work.outlier_reason or not agreed.weights.get(member.name, 0.0) > 0:
        memory = member.active_strategy.memory_if_uncounted(member.memory, memory, contribution.ctx)
    _weigh_loss(member, contribution, agreed.weights)
    yield from member.pending.commit(member, contribution, agreed, memory)
    yield from _after_commit(member, contribution.work, abort)


def _weigh_loss(member: GroupMember, own: Contribution, weights: Mapping[str, float]) -> None:
    """Let this agent's part of a step's loss count as its gradient did, such as by its tokens.

    The coordinator averages the agents' losses by their samples.
    """
    strategy = member.active_strategy
    is_weighted = member.learner.stated_weight is not None and strategy.exchange.weighted is True
    if not (is_weighted and strategy.has_common_steps):
        return
    work = own.work
    if (total := sum(weights.values())) > 0 and weights.get(member.name) and work.num_samples:
        leases = work.shares.leases
        num_samples = sum(leases[name].num_samples for name in weights if name in leases)
        work.loss_sum *= weights[member.name] / total * num_samples / work.num_samples


def finish_sync(member: GroupMember) -> EffectGenerator[None]:
    """Synchronise the pending contribution, if there is one, and retry in each new group."""
    while member.pending is not None and member.name in member.membership.members:
        try:
            yield from synchronize(member)
        except Aborted:
            yield from wait_for_membership(member)


# -- 1. compute -----------------------------------------------------------------------------------


def begin_round(
    member: GroupMember, round_number: int, data_epoch: int, leases: Mapping[str, Lease]
) -> RoundWork:
    """Cut this agent's lease into batches, and tell a user's loop which ones to prefetch."""
    lease = leases.get(member.name, NO_LEASE)
    batches = list(member.sample_order.batches(data_epoch, lease))
    user_loop = member.learner.setup.user_loop
    if user_loop is not None:
        user_loop.upcoming_batches = lambda: [*batches, *_next_batches(member, data_epoch, leases)]
        if any(other.grid for other in leases.values()):
            user_loop.round_plan = RoundPlan(member.name, leases)
        else:
            user_loop.round_plan = None
        user_loop.batch_ratio = _batch_ratio(member, lease, leases, user_loop.batch_size)
        user_loop.begin_round()
    count_round = member.learner.setup.count_round
    if count_round is not None:
        count_round(round_number, member.name, leases)
    member.learner.stated_weight = None
    work = RoundWork(round_number, lease.num_samples, len(batches), data_epoch=data_epoch)
    work.shares = member.shares(leases)
    work.batches = batches
    work.excess_cost = member.learner.excess_cost(batches)
    member.batch_in_progress = min(lease.batch, work.num_samples)
    return work


def _replace_prefetched_batch(member: GroupMember, data_epoch: int) -> EffectGenerator[None]:
    """Let a script use up a batch that it fetched for an earlier group, in a step that is void."""
    loop = member.learner.setup.user_loop
    if loop is None or not loop.holds_wrong_batch(data_epoch, member.repeats_aborted_steps):
        return

    def refetch() -> None:
        with suppress(StepSkipped, LoopEnded):  # the next request finds an ended loop too
            loop.idle_step(data_epoch, followed_by="same step")

    yield effects.AwaitUserLoop(refetch)
    if member.script_state is not None:
        member.script_state.repeat_step()


def compute(member: GroupMember, work: RoundWork) -> EffectGenerator[Tensor | Outcome]:
    """Compute this agent's update, or return an outcome if there is nothing left to exchange.

    An agent whose values are not finite skips the round: it contributes zeros with a weight of 0.
    """
    member.is_computing = True
    try:
        update_N = yield from _computation(member, work)
        if isinstance(update_N, Outcome):
            return update_N
        # A sum is fast, and the single values have to be checked only if it overflows.
        if not (math.isfinite(update_N.detach().sum()) or update_N.isfinite().all()):
            raise NonFiniteError(f"The update of round {work.round} contains NaN or infinity.")
    except StepSkipped:  # as gradient scalers do, which is not a failure
        work.loss_sum = math.nan
        work.is_step_skipped = True
        update_N = member.learner.trained.no_gradient(member.vector_device)
    except (NonFiniteError, LoopEnded) as error:
        # No other agent waits for an asynchronous one, so the server has to be told.
        if isinstance(error, LoopEnded) and not member.active_strategy.exchange.asynchronous:
            raise
        work.loss_sum = 0.0
        work.skip_reason = str(error)
    finally:
        member.is_computing = False
    if work.skip_reason:
        return (yield from _skip_round(member, work))
    if work.missed_step_reason:
        yield _skipped_message(member, work.round, work.missed_step_reason)
        member.num_skipped_rounds += 1
    else:
        member.num_skipped_rounds = 0
    return update_N


def _computation(member: GroupMember, work: RoundWork) -> EffectGenerator[Tensor | Outcome]:
    """Return the path's computation, or the general one if this round cannot take a fast path."""
    grouping = member.active_strategy.worker_grouping
    if member.rollout_order is not None:
        return share_rollout(member, work)
    match member.path.computation:
        case Computation.ALONE if work.batches:
            return _step_alone(member, work)
        case Computation.STREAMED if _can_stream(member, work):
            return _step_on_streamed_mean(member, work)
        case Computation.ALONE | Computation.STREAMED | Computation.GRADIENT:
            return _compute_gradient(member, work)
    if isinstance(grouping, Islands):
        return undo_if_aborted(member, fast_group_steps(member, work, grouping))
    if isinstance(grouping, Pipeline) and len(member.cohort) >= grouping.min_members:
        return undo_if_aborted(member, pipeline_steps(member, work, grouping))
    return _take_local_steps(member, work)


def _compute_gradient(member: GroupMember, work: RoundWork) -> EffectGenerator[Tensor]:
    if not work.batches:
        yield from _take_idle_step(member, work)
        return member.learner.trained.no_gradient()
    (batch,) = work.batches
    loss, gradient_N = yield from member.timed(
        work, partial(member.learner.gradient, batch), [batch]
    )
    work.has_all_gradients = member.learner.trained.has_all_gradients
    member.learner.release_gradients()
    work.loss_sum = loss * len(batch)
    return gradient_N


def _take_idle_step(member: GroupMember, work: RoundWork) -> EffectGenerator[None]:
    """Pass a script through a round without samples, so that its counters and averages advance."""
    learner = member.learner
    if learner.setup.user_loop is None or learner.needs_closure:  # such a script steps by itself
        return
    idle_step = learner.setup.user_loop.idle_step

    def run() -> None:
        with learner.random_state:
            idle_step(work.data_epoch)
        learner.follow_script()

    yield from member.timed(work, run, ())


def _take_local_steps(member: GroupMember, work: RoundWork) -> EffectGenerator[Tensor | Outcome]:
    """Step on each batch. The previous round's exchange may overlap with the first steps."""
    scales = private_parameters.gradient_scales(member, work.round, work.shares.leases)
    member.learner.gradient_norms.clear()
    num_overlapping = 0
    if member.pending is not None:
        num_overlapping = member.active_strategy.overlap
    work.loss_sum = yield from _run_steps(member, work, work.batches[:num_overlapping], scales)
    if not (yield from _finish_previous_sync(member, work.round)):
        return Outcome.RESTART
    try:
        work.loss_sum += yield from _run_steps(member, work, work.batches[num_overlapping:], scales)
    except NonFiniteError:
        loop = member.learner.setup.user_loop
        yield from _take_idle_steps(member, work, (loop and loop.num_unseen_steps) or 0)
        raise
    yield from _take_idle_steps(member, work, _num_idle_steps(member, work))
    work.gradient_norms = tuple(member.learner.gradient_norms)
    member.learner.release_gradients()
    return member.learner.vector()


def _take_idle_steps(member: GroupMember, work: RoundWork, num: int) -> EffectGenerator[None]:
    for _ in range(num):
        with suppress(StepSkipped):
            yield from _take_idle_step(member, work)


def _num_idle_steps(member: GroupMember, work: RoundWork) -> int:
    """Return in how many steps of a round a script has no samples, as of an epoch's last batch."""
    setup = member.learner.setup
    if setup.user_loop is not None and setup.user_loop.num_unseen_steps is not None:
        return setup.user_loop.num_unseen_steps
    has_grid = setup.user_loop is not None and setup.user_loop.round_plan is not None
    if setup.count_round is not None or not has_grid:  # A framework passes over such steps itself.
        return 0 if work.batches else 1
    return max(work.shares.num_steps.values()) - len(work.batches)


def _run_steps(
    member: GroupMember, work: RoundWork, batches: Batches, gradient_scales: Mapping[str, float]
) -> EffectGenerator[float]:
    """Take a local step on each batch, and return the sum of the samples' losses."""
    learner = member.learner
    proximal_mu = member.active_strategy.proximal_mu
    global_params_N = None
    if proximal_mu:
        global_params_N = member.global_params().to(learner.trained.device)

    def step(batch: list[int]) -> float:
        try:
            return learner.step(batch, proximal_mu, global_params_N, gradient_scales) * len(batch)
        except StepSkipped:
            return math.nan

    def run(some: Batches) -> float:
        with learner.checking_rollouts(member.abort_if_discarded):
            return sum(map(step, some))

    loss_sum = 0.0
    middle = math.ceil(len(batches) / 2)  # Two timings reveal a change of speed.
    for half in (batches[:middle], batches[middle:]):
        if half:
            loss_sum += yield from member.timed(work, partial(run, half), half)
    return loss_sum


def _finish_previous_sync(member: GroupMember, round_number: int) -> EffectGenerator[bool]:
    """Finish the previous round's exchange, and return whether this round is still valid."""
    pending = member.pending
    if pending is None:
        return True
    pending.next_round = round_number
    yield from finish_sync(member)
    return not pending.is_dropped


def _skip_round(member: GroupMember, work: RoundWork) -> EffectGenerator[Tensor | Outcome]:
    """Tell the coordinator, return to the global parameters, and contribute nothing."""
    yield _skipped_message(member, work.round, work.skip_reason)
    if not (yield from _finish_previous_sync(member, work.round)):
        return Outcome.RESTART
    if member.global_params_N is not None:
        member.learner.load_vector(member.global_params_N)
        member.learner.reset_optimizer()
    member.learner.release_gradients()
    member.num_skipped_rounds += 1
    return member.learner.trained.no_gradient()


def _skipped_message(member: GroupMember, round_number: int, reason: str) -> effects.SendMessage:
    num = member.num_skipped_rounds + 1
    return effects.SendMessage(RoundSkipped(round=round_number, reason=reason, num_in_a_row=num))


def _batch_ratio(
    member: GroupMember, lease: Lease, leases: Mapping[str, Lease], batch_size: int
) -> float:
    """Return how many samples of the global batch each of this agent's samples stands for."""
    strategy = member.active_strategy
    if strategy.has_dynamic_steps or strategy.exchange.asynchronous:
        return batch_size / lease.batch
    return sum(other.num_samples for other in leases.values()) / max(1, lease.num_samples)


def _next_batches(
    member: GroupMember, data_epoch: int, leases: Mapping[str, Lease]
) -> Iterator[list[int]]:
    """Guess the next round's batches by assuming that all shares stay the same."""
    if member.active_strategy.exchange.asynchronous:
        return iter(())  # the others take an unknown number of samples meanwhile
    lease = leases.get(member.name, NO_LEASE)
    stop = member.sample_order.num_train
    num = sum(other.num_samples for other in leases.values())
    spans = tuple((min(a + num, stop), min(b + num, stop)) for a, b in lease.spans)
    return member.sample_order.batches(data_epoch, replace(lease, spans=spans))


# -- 2. encode ------------------------------------------------------------------------------------


def encode(member: GroupMember, work: RoundWork, update_N: Tensor) -> EffectGenerator[Contribution]:
    """Apply the transforms that precede the exchange, and weigh the update.

    After local steps, `update_N` holds the local parameters. It may be overwritten with their
    difference from the global ones, so the caller must not read it again. The strategy's next
    memory is returned in the contribution, and becomes the agent's only when the round counts.
    """
    strategy = member.active_strategy
    path = member.path
    began_s = yield HOST_TIME
    update_N = update_N.to(member.vector_device)
    global_params_N = member.global_params_N
    if global_params_N is None:  # Strategies that exchange gradients keep no global parameters.
        global_params_N = update_N
    elif not work.skip_reason:
        torch.sub(global_params_N, update_N, out=update_N)
    if not update_N.is_cpu:  # A new or restored memory is on the CPU.
        member.memory = tree_map(lambda v: v if v is None else v.to(update_N.device), member.memory)
    ctx = member.step_context(work.round, work.shares)
    payload, memory = strategy.encode(update_N, global_params_N, member.memory, member.layout, ctx)
    if strategy.codec is not None:  # Packets are cut and exchanged in main memory.
        payload = payload.cpu()
    weight = _weight(member, work)
    private_P = None
    missing = None
    if path.has_private_values:
        private_P = private_parameters.weigh_private_values(member, work, update_N, weight > 0)
    work.exchange_s += (yield HOST_TIME) - began_s
    if path.is_sliced and strategy.codec is not None:  # a retry needs only the packet
        missing = find_missing(member, work, update_N)
        update_N = update_N.new_zeros(1).expand(update_N.shape)
    return Contribution(work, weight, update_N, payload, memory, ctx, private_P, missing)


def _weight(member: GroupMember, work: RoundWork) -> float:
    if work.skip_reason or work.is_step_skipped or not work.num_samples:
        return 0.0
    weight = float(work.num_samples)
    if member.active_strategy.exchange.weighted == "score":
        weight = max(MIN_WEIGHT, math.exp(-work.loss_sum / work.num_samples))
    elif member.learner.stated_weight is not None:  # samples without a target are used up too
        weight = max(MIN_WEIGHT, member.learner.stated_weight)
    return weight * member.trust.get(member.name, 1.0)


# -- 3. exchange ----------------------------------------------------------------------------------


def exchange(member: GroupMember, pending: PendingSync) -> EffectGenerator[Agreement]:
    """Combine this agent's contribution with those of the others, without changing the model.

    Returns:
        The combined update with the weight of each agent, and the strategy's next memory.

    Raises:
        Aborted: If the group has failed. The contribution can be exchanged again in the next one.
        TrainingError: If no agent has contributed, unless their scripts have all skipped the step.
    """
    contribution = pending.contribution
    try:
        if member.path.is_own_mean and contribution.weight > 0:
            weights = contribution.work.shares.weights_of(member.cohort)
            return SyncResult(contribution.payload, weights), contribution.memory
        if pending.collective is not None:
            handle = pending.collective
            pending.collective = None  # It is over even if it fails.
            return cast("Agreement", (yield effects.FinishCollective(handle)))
        if member.active_strategy.exchange.transport == "server":
            missing = own_missing(member, contribution)
            return (yield from server_client.exchange_with_server(member, contribution, missing))
        return (yield from build_collective(member, contribution))
    except TrainingError as error:
        has_user_loop = member.learner.setup.user_loop is not None
        reason = contribution.work.skip_reason
        if reason or not (has_user_loop and isinstance(error, NoContributions)):
            raise TrainingError(reason or str(error)) from error
    # Every user's loop skipped its batch. The samples count as used, and nobody steps.
    size = member.active_strategy.shared(member.layout, contribution.work.round).size
    nothing_K = contribution.update_N.new_zeros(size)
    return SyncResult(nothing_K, dict.fromkeys(member.cohort, 0.0)), member.memory


def _exchange_without_outliers(
    member: GroupMember, pending: PendingSync
) -> EffectGenerator[Agreement]:
    """Exchange, and do so again without any update that proves to be an outlier."""
    agreed, memory = yield from exchange(member, pending)
    if not judging.is_judged(member) or member.active_strategy.exchange.transport == "server":
        return agreed, memory  # A server judges the updates itself.
    own = pending.contribution
    parts = judging.update_parts(member, own, agreed.vector_K)
    size = float(largest_value(agreed.vector_K))
    verdict = yield from judging.find_outliers(member, own.work, size, parts)
    if verdict is None:
        return agreed, memory
    del agreed, memory  # Each may be as large as the model.
    if verdict.reason and not own.work.outlier_reason:  # An abort may have repeated the verdict.
        own.work.outlier_reason = verdict.reason
        factor = verdict.factors[member.membership.members.index(member.name)]
        zeros = torch.zeros_like(own.payload)  # No other agent may have samples in this round.
        pending.contribution = replace(own, weight=own.weight * factor, payload=zeros)
    return (yield from exchange(member, pending))


def build_collective(member: GroupMember, contribution: Contribution) -> Collective[Agreement]:
    """Build the peer-to-peer exchange. It may run in a thread, so the cohort is read beforehand."""
    grouping = member.active_strategy.worker_grouping
    weight = contribution.weight
    weights = contribution.work.shares.weights_of(member.cohort)
    among = partial(_strategy_collective, member, contribution)
    if isinstance(grouping, Pipeline) and len(member.cohort) >= grouping.min_members:
        weights = grouping.effective_weights(weights)
        if contribution.work.skip_reason:
            weight = 0.0
        else:
            weight = weights[member.name]
    if isinstance(grouping, Islands):
        collective = between_fast_groups(member, contribution, grouping, among)
    else:
        collective = among(member.membership.members, weights, weight)
    if member.active_strategy.hides_missing_gradients:
        collective = with_missing(member, contribution, collective)
    if contribution.private_P is not None:
        collective = private_parameters.with_private_sum(contribution.private_P, collective)
    return collective


def _strategy_collective(
    member: GroupMember,
    contribution: Contribution,
    members: tuple[str, ...],
    weights: Mapping[str, float],
    weight: float,
) -> Collective[Agreement]:
    strategy = member.active_strategy
    layout = member.layout
    like_N = contribution.update_N
    ctx = contribution.ctx
    message = Message(member.name, contribution.payload, weight)
    context = RoundContext(member.name, members, weights, like_N, strategy.pack, ctx)
    return large_vectors.exchange_update(strategy, message, contribution.memory, context, layout)


def _accept_closed_round(
    member: GroupMember, round_number: int, leases: Mapping[str, Lease]
) -> EffectGenerator[bool]:
    """Commit a round that a quorum closed before this agent began it, and return whether it did."""
    try:
        result = yield from server_client.poll_closed_round(member, round_number)
    except Aborted:
        return False  # the round continues in the next group
    if result is None:
        return False
    zero_N = member.learner.trained.no_gradient().to(member.vector_device)
    ctx = member.step_context(round_number, member.shares(leases))
    agreed = server_client.decode_result(member, result, ctx)
    member.cohort = tuple(agreed.weights)
    nothing = Contribution(RoundWork(round_number), 0.0, zero_N, zero_N, member.memory, ctx)
    yield from commit(member, nothing, agreed, member.memory)
    return True


def _confirm_result(member: GroupMember) -> EffectGenerator[Aborted | None]:
    """Wait until all agents have the result of a large model, so that none has to keep it.

    An agent that gets here commits the round even if the wait is aborted, so the error is returned
    for `_after_commit` to raise.
    """
    if member.path.confirms_results and len(member.membership.members) > 1:
        try:
            yield effects.AllReduce(torch.zeros(1))
        except Aborted as abort:
            member.learner.abandon_send_buffers()  # one of them may hold the result
            return abort
    return None


# -- 4. apply -------------------------------------------------------------------------------------


def commit(
    member: GroupMember, contribution: Contribution, agreed: SyncResult, memory: Memories
) -> EffectGenerator[None]:
    """Apply the result of a round and record it. From here on, the round's samples count."""
    work = contribution.work
    yield from member.report_if_separate(work.round, member.cohort)
    began_s = yield HOST_TIME
    if began_s > member.report_due_s(work.round) and not work.skip_reason:
        norms = update_norms(member, work, contribution, agreed.vector_K, agreed.weights)
        member.pending_report.norms = norms
    member.last_result = RoundResult(work.round, agreed.vector_K, agreed.weights, agreed.private_P)
    apply(member, contribution, agreed, memory)
    yield from finish_round(member, work, began_s)


def apply(
    member: GroupMember, contribution: Contribution, agreed: SyncResult, memory: Memories
) -> None:
    """Step the optimizer on an agreed gradient, or move the global parameters by an update."""
    strategy = member.active_strategy
    layout = member.layout
    ctx = contribution.ctx
    if member.global_params_N is None and not any(agreed.weights.values()):
        return  # every user's loop skipped its batch
    update_N = contribution.update_N
    if agreed.private_P is not None:
        update_N = private_parameters.merge_private_values(member, contribution, agreed.private_P)
    global_params_N = member.global_params_N
    if global_params_N is None:
        global_params_N = update_N
    if member.path.applies_in_place:
        large_vectors.apply_in_place(strategy, agreed.vector_K, global_params_N, memory, ctx)
        member.memory = memory
        _load_global_params(member, global_params_N, layout)
        return
    is_counted = agreed.weights.get(member.name, 0.0) > 0
    own = LocalContribution(update_N, global_params_N, contribution.payload, is_counted)
    update_F, member.memory = strategy.apply(agreed.vector_K, own, memory, layout, ctx)
    if member.global_params_N is None:
        is_mean = strategy.keeps_gradients_on_device and agreed.private_P is None
        _step_on(member, update_F, is_mean and is_counted and contribution.work.has_all_gradients)
        return
    round_layout = strategy.part(layout, contribution.work.round)
    global_params_F = fragments.take(global_params_N, layout, round_layout) - update_F
    member.global_params_N = fragments.put(global_params_N, global_params_F, layout, round_layout)
    del global_params_N, own, update_F  # each may be as large as the model
    _load_global_params(member, global_params_F, round_layout)


def _step_on(member: GroupMember, gradient_N: Tensor, has_all: bool) -> None:
    """Step on a gradient. A mean lacks no parameter's gradient if this agent's own lacks none."""
    member.learner.trained.set_gradient(gradient_N, has_all)
    member.learner.apply_gradient()


def _load_global_params(member: GroupMember, global_params_F: Tensor, round_layout: Layout) -> None:
    """Load the new global parameters. After an overlap, mix them with the local ones."""
    learner = member.learner
    layout = member.layout
    every = member.active_strategy.local_steps
    assert every is not None
    if round_layout == layout and not every.overlap:
        learner.load_vector(global_params_F)
        return
    learner.release_gradients()
    local_params_N = learner.vector()
    local_params_F = global_params_F
    if every.overlap:
        local_params_F = fragments.take(local_params_N, layout, round_layout)
        torch.lerp(global_params_F, local_params_F, every.mix, out=local_params_F)
    for where, inner in fragments.matching_slices(layout, round_layout):
        local_params_N[where] = local_params_F[inner]
    learner.load_vector(local_params_N)


def finish_round(member: GroupMember, work: RoundWork, began_s: float) -> EffectGenerator[None]:
    """Record a round whose result was applied from `began_s` on, and send a report if it is due."""
    now_s = yield effects.Now()
    report = member.pending_report
    member.committed_round = work.round
    member.pending = None
    if member.active_strategy.has_local_steps:
        report.exchange_s += now_s - began_s
    else:
        report.add_step_time(now_s - began_s)
    if member.aborted_at_s is not None and member.committed_at_s is not None:
        report.gap_s = now_s - member.committed_at_s
    member.committed_at_s = now_s
    member.aborted_at_s = None
    report.add_round(work, member.cohort)
    if member.judges_updates:
        member.size_history.num_steps += work.num_steps
        yield from judging.report_slopes(member)
    yield from _record_verdict(member, work)
    if work.round == member.digest_round:
        report.digest = member.digest()
        report.sketch = None
        if member.sends_sketch:
            report.sketch = member.sketch()
        report.digest_s = (yield HOST_TIME) - now_s
        report.realign_s = member.realign_s
        member.realign_s = 0.0
    is_due = now_s > member.report_due_s(work.round) or work.round in member.report_rounds
    if is_due or report.gap_s:
        yield from member.send_report()


def _record_verdict(member: GroupMember, work: RoundWork) -> EffectGenerator[None]:
    """Report an outlier, whose local steps have also spoiled the optimizer's state."""
    history = member.size_history
    if not work.outlier_reason:
        history.num_outliers = 0 if work.num_samples else history.num_outliers
        return
    history.num_outliers += 1
    if member.active_strategy.has_local_steps:
        member.learner.reset_optimizer()
    reason, num = work.outlier_reason, history.num_outliers
    yield effects.SendMessage(RoundSkipped(round=work.round, reason=reason, num_in_a_row=num))


def _after_commit(
    member: GroupMember, work: RoundWork, abort: Aborted | None
) -> EffectGenerator[None]:
    """Free a result that all agents have confirmed, and average the model's buffers."""
    if abort is not None:
        raise abort
    if member.path.confirms_results:
        member.last_result = NO_RESULT
    yield from average_buffers(member, work)


# -- fast paths: all four at once -----------------------------------------------------------------


def _step_alone(member: GroupMember, work: RoundWork) -> EffectGenerator[Tensor | Outcome]:
    """Take the step of a plain loop, without copying the gradient unless it is not finite."""
    learner = member.learner
    (batch,) = work.batches
    yield from member.report_if_separate(work.round, member.cohort)
    loss = yield from member.timed(work, partial(learner.backward, batch), [batch])
    work.loss_sum = loss * len(batch)
    began_s = yield HOST_TIME
    if not math.isfinite(learner.trained.gradient_sum()):
        return _own_gradient(member)
    member.last_result = NO_RESULT
    member.num_skipped_rounds = 0
    learner.apply_gradient()
    yield from finish_round(member, work, began_s)
    return Outcome.COMMITTED


def _can_stream(member: GroupMember, work: RoundWork) -> bool:
    """Return whether all agents stream this round's gradients, since all have to do the same.

    In a round that began in an earlier group, another agent may hold its contribution already.
    """
    has_idle_members = len(work.shares.counted) < len(member.membership.members)
    if has_idle_members and member.learner.setup.user_loop is not None:
        return False
    is_new = work.round > member.last_valid_round
    has_peers = len(member.cohort) > 1
    return is_new and has_peers and member.streams_gradients and member.learner.can_stream


def _step_on_streamed_mean(
    member: GroupMember, work: RoundWork
) -> EffectGenerator[Tensor | Outcome]:
    """All-reduce the gradient in buckets during the backward pass, and step on the mean.

    If the sum is aborted or unsound, this agent's own gradient takes the general path instead.
    """
    learner = member.learner
    shares = work.shares
    reduce = cast("Reduce", member.active_strategy.exchange)
    weights = shares.cohort_weights
    counted = shares.counted
    if reduce.weighted:
        total_weight = shares.total_weight
    else:
        total_weight = len(counted)
    factor = reduce.weigh(weights.get(member.name, 0.0)) / total_weight
    batch = work.batches[0] if work.batches else []
    mean_N = learner.next_send_buffer()
    yield from member.report_if_separate(work.round, counted)
    report_due_s = member.report_due_s(work.round)
    try:
        yield from _connect_gpus(member)
        began_s = yield HOST_TIME
        loss, is_complete, computed_s = yield effects.StreamGradient(
            partial(learner.stream_gradient, batch, mean_N, factor), tuple(map(len, work.batches))
        )
    except Aborted:  # before the backward pass began
        return (yield from _compute_gradient(member, work))
    work.loss_sum = loss * len(batch)
    is_agreed = is_complete and (yield from _is_sound(member, work, mean_N))
    abort = None
    if is_agreed:
        abort = yield from _confirm_result(member)
    now_s = yield HOST_TIME
    work.exchange_s = now_s - began_s - computed_s
    if is_agreed:
        member.cohort = counted
        member.last_result = RoundResult(work.round, mean_N, weights)
        if now_s > report_due_s:
            member.pending_report.norms = update_norms(member, work, None, mean_N, weights)
        is_mean = member.active_strategy.keeps_gradients_on_device
        has_all = is_mean and learner.trained.has_all_gradients
        _step_on(member, _transform_mean(member, work, mean_N), has_all)
    member.record_compute(work, [batch], computed_s, now_s)
    member.pending_report.edits_gradients = learner.edits_gradients
    if not is_agreed:
        return _own_gradient(member)
    yield from finish_round(member, work, now_s)
    yield from _after_commit(member, work, abort)
    return Outcome.COMMITTED


def _is_sound(member: GroupMember, work: RoundWork, mean_N: Tensor) -> EffectGenerator[bool]:
    """Return whether a streamed mean is finite and includes no outlier."""
    if not judging.is_judged(member):
        return math.isfinite(mean_N.sum())
    size = float(largest_value(mean_N))
    if not math.isfinite(size):
        return False
    parts = member.learner.trained.gradient_runs()
    try:
        return (yield from judging.find_outliers(member, work, size, parts)) is None
    except Aborted:
        return False


def _own_gradient(member: GroupMember) -> Tensor:
    """Return this agent's gradient after a failed sum, which may still write into its buffer."""
    member.learner.abandon_send_buffers()
    gradient_N = member.learner.gradient_vector()
    member.learner.release_gradients()
    return gradient_N


def _connect_gpus(member: GroupMember) -> EffectGenerator[None]:
    """Connect the GPUs of a new group. This takes seconds, which no timing should include."""
    membership = member.membership
    if member.connected_version < membership.version and have_own_gpus(membership.devices):
        yield effects.AllReduce(member.learner.trained.no_gradient()[:1])
    member.connected_version = membership.version


def _transform_mean(member: GroupMember, work: RoundWork, mean_N: Tensor) -> Tensor:
    """Apply the transforms that follow the exchange to a streamed mean."""
    strategy = member.active_strategy
    if len(strategy.transforms) == 1:
        return mean_N
    mean_N = mean_N.to(member.vector_device)
    ctx = member.step_context(work.round, work.shares)
    own = LocalContribution(mean_N, mean_N, mean_N)
    update_N, member.memory = strategy.apply(mean_N, own, member.memory, member.layout, ctx)
    return update_N


# -- buffers and outliers --------------------------------------------------------------------------


def average_buffers(member: GroupMember, work: RoundWork) -> effects.EffectGenerator[None]:
    """Set each buffer that changed in a round to its mean over the agents, weighted by samples.

    Buffers are not averaged with a parameter server, an overlapped exchange, noise, or a strategy
    whose agents are meant to differ, such as gossip. All agents run the same collective operations
    here, and none if no buffer changes.
    """
    buffers = member.buffers
    strategy = member.active_strategy
    exchange = strategy.exchange
    are_separate = exchange.asynchronous or exchange.quorum or exchange.transport == "server"
    if not len(buffers) or len(member.membership.members) < 2 or are_separate:
        return
    if strategy.overlap or strategy.has_secret_noise or not exchange.has_consensus:
        return
    num_rounds = work.round - buffers.first_round
    if num_rounds & (num_rounds - 1) == 0:  # rounds 1, 2, 4, ..., so constant buffers cost little
        changes = yield effects.AllReduce(buffers.describe_changes())
        buffers.choose_learned(changes, len(member.membership.members))
    if buffers.learned:
        weight = work.shares.sample_weights.get(member.name, 0.0)
        if not member.repeats_aborted_steps:
            weight = max(1.0, weight)  # a pipeline's stage may have no samples of its own
        total = yield effects.AllReduce(buffers.weighted(0.0 if work.outlier_reason else weight))
        if judging.is_judged(member) and not work.is_judged:
            size = buffers.mean_change(total)
            if verdict := (yield from judging.find_outliers(member, work, size, (), "buffers")):
                work.outlier_reason = verdict.reason
                yield from _record_verdict(member, work)
                total = yield effects.AllReduce(buffers.weighted(0.0 if verdict.reason else weight))
        buffers.load_means(total)


def update_norms(
    member: GroupMember,
    work: RoundWork,
    own: Contribution | None,
    agreed_K: Tensor,
    weights: Mapping[str, float],
) -> UpdateNorms | None:
    """Compare this agent's update with the result. Call it before the result is applied.

    If `own` is None, the update is the gradient that is stored in the parameters. The result is
    None if the two cannot be compared.
    """
    strategy = member.active_strategy
    layout = member.layout
    if not strategy.exchange.has_consensus or not work.num_samples or member.rollout_order:
        return None
    shared = strategy.shared(layout, work.round)
    counted = {name: weight for name, weight in weights.items() if weight > 0}
    if agreed_K.shape != (shared.size,) or member.name not in counted:
        return None
    parts: Iterable[tuple[slice, Tensor]]
    if own is None:
        parts = member.learner.trained.gradient_runs()
    else:
        parts = judging.update_parts(member, own, agreed_K)
    dots = [each.dot(other) for where, each in parts for other in (each, agreed_K[where])]
    if dots:
        square, product = torch.stack(dots).view(-1, 2).sum(0)
    else:
        square, product = agreed_K.new_zeros(2)
    products = start_copy_to_host(torch.stack([square, agreed_K.dot(agreed_K), product]).detach())
    if strategy.exchange.weighted:
        weight_fraction = counted[member.name] / sum(counted.values())
    else:
        weight_fraction = 1 / len(counted)
    return UpdateNorms(products, float(work.num_samples), weight_fraction)


# -- parameters without a gradient -----------------------------------------------------------------


def find_missing(member: GroupMember, work: RoundWork, update_N: Tensor) -> tuple[str, ...]:
    """Return the shared parameters without a gradient, unless the result will show them anyway."""
    strategy = member.active_strategy
    if work.has_all_gradients or not strategy.hides_missing_gradients:
        return ()
    shared = strategy.shared(member.layout, work.round)
    return marked_missing(fragments.take(update_N, member.layout, shared), shared)


def own_missing(member: GroupMember, contribution: Contribution) -> list[str]:
    """Return the shared parameters that have no gradient in this agent's contribution."""
    if contribution.missing is not None:
        return list(contribution.missing)
    return list(find_missing(member, contribution.work, contribution.update_N))


def with_missing(
    member: GroupMember, contribution: Contribution, collective: Collective[Agreement]
) -> Collective[Agreement]:
    """Run an exchange, and then mark the zero gradients that are missing on all agents.

    A plain sum preserves the marks that `training.parameter_vector` sets for missing gradients.
    Codecs and aggregation rules lose them, so the agents compare separately whenever a parameter's
    combined gradient is zero.
    """
    strategy = member.active_strategy
    agreed, memory = yield from collective
    shared = strategy.shared(member.layout, contribution.work.round)
    names = []
    zero = zero_gradients(agreed.vector_K, shared)
    if zero:
        if contribution.weight > 0:
            missing = set(own_missing(member, contribution))
        else:
            missing = set(zero)
        num_present = torch.tensor([name not in missing for name in zero], dtype=torch.float32)
        if strategy.exchange.has_consensus:  # so that all agents have found the same zeros
            num_present = yield effects.AllReduce(num_present)
        names = [name for name, num in zip(zero, num_present.tolist(), strict=True) if not num]
    clear_marks(agreed.vector_K, shared)
    mark_missing(agreed.vector_K, shared, names)
    return agreed, memory
