"""Moves a script's main process away from a slow machine, and back.

The successor first trains a few steps in the group. That measures its real speed, and leaves both
scripts in the same step, so that no line of a log is skipped or repeated. The main process returns
for the last steps, because nobody can tell what the script will read and write after them.
"""

from __future__ import annotations

import math
from collections.abc import Generator
from dataclasses import replace

from coterie.cluster.transport.control.messages import MovePrepared, MoveTask, PrepareMove
from coterie.errors import JobError
from coterie.leases import count_steps
from coterie.planner.cost.speed_update import rescale, step_time_regression, with_step_times
from coterie.planner.exact import is_exact
from coterie.planner.partition.batch_shares import shares_with_all
from coterie.planner.placement.main_process import MIN_LEAD_S, Lead, follow_lead
from coterie.rounds.coordinator.decisions.measurements import max_step_time_noise
from coterie.rounds.coordinator.decisions.replanning import best_option, plannable_world
from coterie.rounds.coordinator.group.regroup import choose_transport, form_group, replan
from coterie.rounds.coordinator.group.schedule import drain_rounds, issue_block
from coterie.rounds.coordinator.state.run_state import Run
from coterie.rounds.coordinator.state_cost import handover_fraction
from coterie.rounds.coordinator.waits import Steps, Wait
from coterie.runs.log import events
from coterie.world import Option

TRIAL_STEPS = (1, 3)  # The first one also warms up, so it is timed only if no other one follows.
NUM_LAST_STEPS = sum(TRIAL_STEPS) + 2
MAX_WAIT_S = 1200.0  # between attempts; a machine may be busy on every day of a long run
# Without samples of an undivided step, a script may still load it and run its forward pass.
MIRROR_FRACTION = 0.5


def move_if_due(run: Run) -> Steps:
    """Move the main process if another agent's lead has lasted, or if training is about to end."""
    role = run.progress.main_role
    job = run.job
    ledger = run.progress.ledger
    is_fixed = job.deterministic or job.agents.use_all or run.needs_stable_shares
    if job.script is None or is_fixed or run.is_interrupted:
        return
    if not run.rounds.steps_in_lockstep:
        return  # The scripts are at different steps.
    if run.planning.strategy and run.planning.strategy.exchange.required_members() > 1:
        return  # A robust rule shows that joined machines are not trusted.
    if role.lead.checked_s < run.planning.last_replan_check_s:
        role.lead = _follow(run, role.lead)
    if ledger.num_issued_steps >= role.return_step:
        role.return_step = math.inf
        role.is_return_due = True
        role.retry_s = 0.0
    successor = role.home if role.is_return_due else role.lead.agent * role.lead.has_lasted
    begins_epoch = ledger.next_epoch not in ledger.free
    is_allowed = run.now_s >= role.retry_s or (role.awaits_epoch and begins_epoch)
    if is_allowed and successor in _options(run, successor):
        role.awaits_epoch = False
        yield from _move(run, successor, begins_epoch)
        role.wait_s = min(2 * role.wait_s, MAX_WAIT_S)
        role.retry_s = run.now_s + role.wait_s


def _options(run: Run, *names: str) -> dict[str, Option]:
    """Return the best plan for each of these agents that could run the main process."""
    home = run.progress.main_role.home
    options = {}
    for name in run.membership.members.keys() & names:
        world = plannable_world(run, includes_home=name == home)
        present = {device.name for device in world.devices}
        if name != home and name != run.progress.main_agent:
            present -= {run.progress.main_agent, *(run.own_agents or ())}
        try:
            option = best_option(run, replace(world.subset(tuple(present)), main_agent=name))
        except JobError:  # The batch does not fit without the present main agent.
            continue
        if name in option.shares:
            options[name] = option
    return options


def _follow(run: Run, lead: Lead) -> Lead:
    """Update a lead with what a move to the fastest joined agent, or a return, would gain."""
    main = run.progress.main_agent
    home = run.progress.main_role.home
    joined = [d for d in run.world.devices if run.is_remote(d.name) and d.name not in (main, home)]
    fastest = sorted(joined, key=lambda device: device.step_s(run.job.batch))[:1]
    options = _options(run, main, home, *(d.name for d in fastest)) if fastest or home else {}
    if (current := options.pop(main, None)) is None:
        return Lead(checked_s=run.now_s)
    current_per_s = _goodput_per_s(run, main, current)
    gains = {name: _goodput_per_s(run, name, o) / current_per_s for name, o in options.items()}
    return follow_lead(lead, gains, home, run.now_s, max_step_time_noise(run.membership))


def _goodput_per_s(run: Run, main: str, option: Option) -> float:
    """Return a plan's goodput, less the time for sending the state and for the main process."""
    goodput_per_s = option.goodput_per_s * max(0.01, 1 - handover_fraction(run, option.shares))
    step_s = MIRROR_FRACTION * run.world.device(main).step_s(run.job.batch)
    return min(goodput_per_s, run.job.batch / step_s) if run.num_whole_parts == 1 else goodput_per_s


def _move(run: Run, successor: str, begins_epoch: bool) -> Steps:
    role = run.progress.main_role
    ledger = run.progress.ledger
    main = run.progress.main_agent
    goes_home = successor == role.home
    yield from drain_rounds(run)
    if (reply := (yield from _ask(run, main, "check", goes_home))) is None:
        role.awaits_epoch = not begins_epoch  # Sums over an epoch start again with the next one.
        return
    return_step = _return_step(run, reply.num_steps_left, begins_epoch)
    if len(options := _options(run, main, successor)) < 2:
        return
    # The plan's own figures are outdated if a slowdown has not changed the plan.
    step_s = run.job.batch / _goodput_per_s(run, main, options[main])
    if not goes_home and (return_step - ledger.num_issued_steps) * step_s < MIN_LEAD_S:
        return
    yield from _try_out(run, successor, options[successor])
    lead = _follow(run, Lead())
    cause = f"{successor} was tried for the script's main process"
    if lead.agent == successor or role.is_return_due:
        sent = yield from _ask(run, main, "send", goes_home)
        if sent and (yield from _ask(run, successor, "receive", goes_home, sent)):
            cause = f"the script's main process moved to {successor}"
            reason = f"the run should be {lead.speedup:.1f} times as fast there"
            role.reason = "training is about to end" if role.is_return_due else reason
            role.agent = successor
            role.home = "" if goes_home else role.home or main
            role.return_step = math.inf if goes_home else return_step
            role.is_return_due = False
            yield from form_group(run, run.membership.group.members, at_once=False)
    role.lead = Lead(checked_s=run.now_s)
    if not run.is_interrupted:
        yield from replan(run, cause)


def _return_step(run: Run, num_steps_left: int, begins_epoch: bool) -> int:
    """Return the step from which to return. A script may only be able to move between epochs."""
    ledger = run.progress.ledger
    epoch_steps = count_steps(ledger.num_train, run.job.batch)
    until = run.job.until
    limits = until.get("steps", math.inf), until.get("epochs", math.inf) * epoch_steps
    last_step = min(ledger.num_issued_steps + num_steps_left, *limits)
    return int(last_step - max(NUM_LAST_STEPS, 1.5 * epoch_steps * begins_epoch))


def _ask(
    run: Run, name: str, task: MoveTask, goes_home: bool, sent: MovePrepared | None = None
) -> Generator[Wait, None, MovePrepared | None]:
    """Have an agent prepare for the move. Return None, and say why, if it has found an obstacle."""
    role = run.progress.main_role
    if run.is_interrupted:
        return None
    role.replies.clear()
    version = run.membership.group.version
    order = PrepareMove(group_version=version, task=task, goes_home=goes_home, sent=sent)
    run.outbox.send(name, order)
    yield Wait(
        lambda: run.is_interrupted or name in role.replies,
        "the script's files to be handed over",
        lambda: [name],
    )
    reply = None if run.is_interrupted else role.replies[name]
    if reply is None or not (obstacle := reply.obstacle):
        return reply
    main = run.progress.main_agent
    text = f"The script's main process stays on {main} for now, because {obstacle}."
    if text not in role.refusals:
        role.refusals.add(text)
        run.outbox.log(events.MainProcessStays(member=main, text=text))
    return None


def _try_out(run: Run, successor: str, option: Option) -> Steps:
    """Let the successor train its planned share for a few steps, and learn its step time."""
    membership = run.membership
    role = run.progress.main_role
    names = [*dict.fromkeys([*membership.group.members, *option.shares])]
    if run.progress.reported_rounds.get(successor) == run.progress.ledger.committed:
        return  # It has taken the last step, unlike a member that has only just joined.
    yield from choose_transport(run, names)
    if not run.is_interrupted:
        yield from form_group(run, names, at_once=False)
    shares = dict.fromkeys(names, 0) | dict(option.shares)
    for num_steps in TRIAL_STEPS:
        if run.is_interrupted:
            return
        assert run.planning.strategy is not None
        if not is_exact(run.planning.strategy):
            shares = shares_with_all(shares, run.world.subset(tuple(names)).devices)
        role.trial_end_step = run.progress.ledger.num_issued_steps + num_steps
        while issue_block(run, shares) < run.progress.ledger.next_round:
            continue
        role.trial_end_step = math.inf
        yield from drain_rounds(run)
        member = membership.members.get(successor)
        timings = run.measurements.member_timings.pop(successor, None)
        if member and member.device and timings:
            model = step_time_regression(member.device, timings.batch)
            member.step_time_model = rescale(model, timings.batch, timings.step_s)
            member.device = with_step_times(member.device, member.step_time_model)
