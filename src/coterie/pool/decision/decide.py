"""The function that divides the devices among the jobs.

Jobs are ranked by priority and then by their remaining work, and get the devices that they need in
that order. Devices then move to where they add the most speed, if that pays for the move. A job's
speed counts once for itself and once for each job behind it, which waits for it to finish.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import IntEnum, auto
from typing import NamedTuple

from coterie.pool.decision.forecast import Forecast, Hardware, without_doubtful_speeds
from coterie.pool.decision.inputs import Decision, Demand, Device
from coterie.pool.decision.reasons import why_it_runs, why_it_waits

PATIENCE_S = 3600.0  # after which the oldest job gets a turn; later jobs wait longer
TURN_S = 300.0
PRIORITY_WEIGHT = 10.0  # by which a job's speed counts more than that of the next lower priority
MIN_SPEEDUP = 0.02  # for which a job gets another device
MIN_GUESSED_SPEEDUP = 0.1  # the same for a job that has not been measured
MARGIN = 1.25  # by which an advantage must exceed a loss, since both are estimates
MAX_HORIZON_S = 3600.0  # within which a move must pay
MAX_MOVES = 8  # that are compared in full for a device that is in use
MAX_PASSES = 20


class Tier(IntEnum):
    """The groups in which jobs get their devices, from the first to the last."""

    PINNED = auto()
    HAS_TURN = auto()
    BY_PRIORITY = auto()


class Harm(IntEnum):
    """What taking a device does to the job that has it, from the least to the worst."""

    NONE = auto()
    SLOWS_JOB = auto()
    UNLOADS_MODEL = auto()  # of a replica or a stage
    STOPS_JOB = auto()


class Cost(NamedTuple):
    harm: Harm
    tie_break: float = 0.0


class Urgency(NamedTuple):
    """The place of a job in the queue. The lowest value gets its devices first."""

    tier: Tier
    negative_priority: int = 0
    follows_servers: bool = False
    left_s: float = 0.0
    tie_break: int = 0


class DeviceRank(NamedTuple):
    """The sort key of devices for a job: the least harm to other jobs, and then the most speed."""

    cost: Cost
    negative_speed: float


class Dispensability(NamedTuple):
    """The sort key that decides which of its devices a job gives up first."""

    is_left_idle: bool
    negative_speed: float
    name: str


class Move(NamedTuple):
    estimated_gain: float
    taker: Forecast
    returned: str = ""  # the device that the taker gives up in exchange


def decide(jobs: Sequence[Demand], devices: Sequence[Device]) -> Decision:
    """Return the devices of each job, and the reason why it has those or waits.

    This is a pure function. The pool calls it when its jobs or devices change, and at regular
    intervals. A device goes to at most one job, and a device that its owner holds goes to none.
    Deciding again on the result changes nothing.
    """
    by_name = {device.name: device for device in devices}
    division = _Division([without_doubtful_speeds(job, by_name) for job in jobs], devices)
    for _ in range(MAX_PASSES):
        if not division.revise():
            break
    given = {job.job.id: tuple(sorted(division.given[job])) for job in division.order}
    return Decision(given, division.reasons())


class _Division:
    """The assignment of devices to jobs while it is being decided."""

    def __init__(self, jobs: Sequence[Demand], devices: Sequence[Device]) -> None:
        hardware = Hardware(jobs, devices)
        self.devices = hardware.devices
        self.names = sorted(
            (device.name for device in devices if not device.held),
            key=lambda name: (-hardware.speeds[name], name),
        )
        by_id = {job.id: Forecast(job, hardware) for job in sorted(jobs, key=lambda job: job.id)}
        self.jobs = self.order = list(by_id.values())
        self.given: dict[Forecast, list[str]] = {job: [] for job in self.jobs}
        self.holders: dict[str, Forecast] = {}
        self.assigned_s = {device.name: device.assigned_s for device in devices}
        for name in self.names:
            job = by_id.get(self.devices[name].job)  # type: ignore[arg-type]
            # A working agent has proven that it fits, whatever memory is reported now.
            if job is not None and name not in job.job.refused_by:
                self._give(name, job)
        self.turns: list[Forecast] = []
        self.reserved_for: dict[Forecast, Forecast] = {}

    def revise(self) -> bool:
        """Improve the assignment once, and return whether it has changed."""
        self.before = {job: tuple(names) for job, names in self.given.items()}
        holders = dict(self.holders)
        self._rank()
        for job in self.order:
            self._release_spare(job)
        self._admit_all()
        self._move_all()
        changed = [name for name in self.names if self.holders.get(name) is not holders.get(name)]
        self.assigned_s |= dict.fromkeys(changed, 0.0)
        return bool(changed)

    def _give(self, name: str, job: Forecast | None) -> None:
        holder = self.holders.pop(name, None)
        if holder is not None:
            self.given[holder].remove(name)
        if job is not None:
            self.holders[name] = job
            self.given[job].append(name)

    def _is_fixed(self, job: Forecast) -> bool:
        return job.is_rigid or not job.can_resume

    # -- The order of jobs -------------------------------------------------------------------------

    def _rank(self) -> None:
        self.running = {job for job in self.jobs if job.is_enough(self.given[job])}
        self.turns = self._find_turns()
        self.order = sorted(self.jobs, key=self._urgency)
        self.places = {job: place for place, job in enumerate(self.order)}
        self.weights = {
            job: (len(self.order) - place) * PRIORITY_WEIGHT**job.job.priority
            for job, place in self.places.items()
        }

    def _is_pinned(self, job: Forecast) -> bool:
        return job in self.running and (job.job.is_server or not job.can_resume)

    def _urgency(self, job: Forecast) -> Urgency:
        if self._is_pinned(job):
            return Urgency(Tier.PINNED, tie_break=job.job.id)
        if job in self.turns:
            return Urgency(Tier.HAS_TURN, tie_break=self.turns.index(job))
        left_s = job.left_s
        if job in self.running:
            if job.is_measured:
                left_s = left_s / (MARGIN * job.doubt) - 2 * job.start_s
            else:
                left_s = -MAX_HORIZON_S
        return Urgency(
            Tier.BY_PRIORITY,
            negative_priority=-job.job.priority,
            follows_servers=not job.job.is_server,
            left_s=left_s,
            tie_break=job.job.id,
        )

    def _find_turns(self) -> list[Forecast]:
        """Return the jobs that go first for a while, because they have waited for too long."""
        servers = [job for job in self.running if job.job.is_server]
        reserved = {name for job in servers for name in self._needed(job, self.given[job])}
        free = [self.devices[name] for name in self.names if name not in reserved]
        due = []
        for num_older, job in enumerate(self.jobs):
            # Turns would take up all the time of a long queue if every job were equally patient.
            patience_s = PATIENCE_S * (1 + num_older / max(1, len(self.names)))
            if job.job.priority < 0:
                patience_s *= 2
            if job.is_measured:
                turn_s = TURN_S + 10 * job.start_s
            else:
                turn_s = PATIENCE_S
            is_due = job.job.waited_s >= patience_s and job.job.running_s < turn_s
            if is_due and not self._is_pinned(job):
                due.append(job)
        turns: list[Forecast] = []
        for job in sorted(due, key=lambda job: job not in self.running):
            if len(turns) > len(self.names) // 4:
                break
            if job in self.running or job.is_enough([d.name for d in free if job.can_use(d)]):
                turns.append(job)
        return turns

    # -- The devices that jobs need ----------------------------------------------------------------

    def _needed(self, job: Forecast, names: Sequence[str]) -> list[str]:
        """Return those of a job's devices that it cannot give up without stopping."""
        if self._is_fixed(job):
            return list(names)
        declined = job.job.measured.declined
        ordered = sorted(
            names, key=lambda n: Dispensability(declined.get(n) in names, -job.speeds[n], n)
        )
        return _fewest(job, ordered) or ordered

    def _release_spare(self, job: Forecast) -> None:
        """Take back the devices that a run leaves idle, and those beyond a job's maximum."""
        names = self.given[job]
        if len(names) < 2 or self._is_fixed(job):
            return
        if job.job.is_server:
            limit = job.max_devices
        else:
            limit = job.job.max_devices or len(names)
        spare = set(names) - set(self._needed(job, names))
        for name in sorted(spare, key=lambda name: (job.speeds[name], name)):
            if len(names) > limit or job.job.measured.declined.get(name) in names:
                self._give(name, None)

    def _admit_all(self) -> None:
        self.needed = {name for job in self.running for name in self._needed(job, self.given[job])}
        self.open = dict.fromkeys(self.names)  # the devices that no job so far needs
        self.reserved_for = {}
        blocked: Forecast | None = None
        for job in self.order:
            if not job.is_enough(self.given[job]) or (
                job.is_rigid and len(self.given[job]) < len(self.before[job])
            ):
                # A job that will not yield must not take what an earlier one is collecting.
                is_lasting = job.job.is_server or not job.can_resume
                if blocked and is_lasting and self._outranks(blocked, job):
                    self.reserved_for[job] = blocked
                self._admit(job)
            names = self.given[job]
            if names:
                needed = self._needed(job, names)
                self.needed = self.needed.difference(names).union(needed)
                for name in needed:
                    self.open.pop(name, None)
            elif blocked is None and job.min_devices > 1 and self._could_start(job):
                blocked = job
        for job in self.order:
            if job.job.is_server and not job.is_rigid:
                self._add_replicas(job)

    def _outranks(self, job: Forecast, other: Forecast) -> bool:
        return job in self.turns or job.job.priority > other.job.priority

    def _could_start(self, job: Forecast) -> bool:
        """Return whether a job could start once all jobs but the servers have ended."""
        served = {n for n, holder in self.holders.items() if holder.job.is_server} & self.needed
        usable = [n for n in self.names if n not in served and job.can_use(self.devices[n])]
        return job.is_enough(usable)

    def _admit(self, job: Forecast) -> None:
        """Give a job the devices that it needs, where that hurts least, or else none."""
        own = list(self.given[job])
        for name in own:
            self._give(name, None)
            self.needed.discard(name)
        if job in self.reserved_for:
            return
        costs = self._costs([name for name in self.open if name not in own], job)
        others = sorted(costs, key=lambda name: DeviceRank(costs[name], -job.speeds[name]))
        for name in _fewest(job, own + others):
            self._give(name, job)

    def _costs(self, names: Sequence[str], job: Forecast) -> dict[str, Cost]:
        """Return the cost of each of these devices that a job can use and may take."""
        costs = {}
        for name in names:
            if job.can_use(self.devices[name]):
                cost = self._cost_of_taking(name, job)
                if cost is not None:
                    costs[name] = cost
        return costs

    def _cost_of_taking(self, name: str, job: Forecast) -> Cost | None:
        """Return how much it hurts to give a device to a waiting job, or None if it may not."""
        holder = self.holders.get(name)
        if holder is None or not holder.is_enough(self.given[holder]):
            return Cost(Harm.NONE)
        outranks = self._outranks(job, holder)
        is_peer = job.job.priority == holder.job.priority
        if name in self.needed:
            # A job that may never yield does not interrupt its peers on the chance of being short.
            if outranks or job.can_resume:
                return Cost(Harm.STOPS_JOB, tie_break=-self.places[holder])
            return None
        if holder.job.is_server:
            if outranks or (is_peer and job.job.is_server):
                return Cost(Harm.UNLOADS_MODEL)
            return None
        rate = holder.rate(self.given[holder])
        loss = rate - holder.rate([each for each in self.given[holder] if each != name])
        if outranks or is_peer or loss < rate * MIN_SPEEDUP / 2:
            harm = Harm.UNLOADS_MODEL if holder.job.measured.num_stages else Harm.SLOWS_JOB
            return Cost(harm, tie_break=self.weights[holder] * loss)
        return None

    def _add_replicas(self, server: Forecast) -> None:
        while 0 < len(self.given[server]) < server.max_devices:
            offered = []
            for name in self.names:
                holder = self.holders.get(name)
                if holder is None or self._yields(holder, server, name):
                    offered.append(name)
            costs = self._costs(offered, server)
            if not costs:
                return
            best = min(costs, key=lambda name: DeviceRank(costs[name], -server.speeds[name]))
            self._give(best, server)

    def _yields(self, holder: Forecast, job: Forecast, name: str) -> bool:
        """Return whether a job gives up a device only so that another one gets faster."""
        if holder.job.priority >= job.job.priority or not holder.can_resume:
            return False
        return name not in self.needed or not (holder.job.is_server or holder in self.turns)

    # -- The devices that make jobs faster ---------------------------------------------------------

    def _is_movable(self, name: str) -> bool:
        """Return whether a device is idle, is only now being assigned, or has settled in."""
        job = self.holders.get(name)
        if job is None:
            return True
        if not self.before[job]:
            return not job.job.is_server
        if job.job.is_server or not job.is_measured or self._is_fixed(job):
            return False
        return name not in self.before[job] or self.assigned_s[name] > 2 * job.join_s(name)

    def _move_all(self) -> None:
        movable = {name for name in self.names if self._is_movable(name)}
        takers = [
            job
            for job in self.order
            if job.is_enough(self.given[job])
            and not job.job.is_server
            and not (self.before[job] and self._is_fixed(job))
        ]
        for name in self.names:
            if name not in movable:
                continue
            holder = self.holders.get(name)
            moves = self._promising_moves(name, takers, movable)
            values = [self._value_of_move(name, move.taker, move.returned) for move in moves]
            if max(values, default=0.0) > 0:
                _, job, returned = moves[values.index(max(values))]
                self._give(name, job)
                movable.discard(name)
                if returned:
                    self._give(returned, holder)

    def _promising_moves(
        self, name: str, takers: Sequence[Forecast], movable: Collection[str]
    ) -> list[Move]:
        """Return the jobs that could gain most from a device, and what they would return for it."""
        holder = self.holders.get(name)
        price = 0.0  # the holder's weighted loss for each unit of speed
        can_spare = True
        if holder is not None:
            left = [each for each in self.given[holder] if each != name]
            loss = holder.rate(self.given[holder]) - holder.rate(left)
            price = MARGIN * self.weights[holder] * loss / holder.speeds[name]
            can_spare = holder.is_enough(left)
        moves = []
        for job in takers:
            names = self.given[job]
            if self.weights[job] <= price or job is holder or not names:
                continue
            speed = job.speeds[name]
            surplus = self.weights[job] - price
            may_add = len(names) < job.max_devices and self._is_worth_trying(name, job)
            if may_add and (can_spare or (holder and self._yields(holder, job, name))):
                moves.append(Move(surplus * speed * job.gain(name), job))
            slowest = min(names, key=job.speeds.__getitem__)
            may_return = slowest in movable or not (holder or job.is_measured)
            is_upgrade = may_return and speed > MARGIN * job.speeds[slowest]
            if is_upgrade and (holder or not may_add):
                moves.append(Move(surplus * (speed - job.speeds[slowest]), job, slowest))
        moves = [move for move in moves if move.taker.can_use(self.devices[name])]
        if holder is not None:
            moves = sorted(moves, key=lambda move: -move.estimated_gain)[:MAX_MOVES]
        return moves

    def _is_worth_trying(self, name: str, job: Forecast) -> bool:
        """Return False if a new job would take a device from another job, or gain little by it."""
        if job.is_measured or job.is_rigid:
            return True
        names = self.given[job]
        is_faster = job.rate([*names, name]) >= job.rate(names) * (1 + MIN_GUESSED_SPEEDUP)
        return is_faster and name not in self.holders

    def _value_of_move(self, name: str, job: Forecast, returned: str) -> float:
        """Return the weighted work that is gained if a job takes a device, and may return one."""
        names = self.given[job]
        after = [each for each in names if each != returned] + [name]
        rate = job.rate(after)
        if rate < job.rate(names) * (1 + MIN_SPEEDUP) or not job.is_enough(after):
            return 0.0
        if job.job.is_on_one_machine and len({self.devices[each].machine for each in after}) > 1:
            return 0.0
        join_s = job.join_s(name)
        left_s = job.left_s - join_s * job.rate(self.before[job])
        horizon_s = min(MAX_HORIZON_S, join_s + max(0.0, left_s) / rate)
        loss = 0.0
        holder = self.holders.get(name)
        if holder is not None:
            held = self.given[holder]
            left = [each for each in held if each != name]
            if returned:
                if not holder.can_use(self.devices[returned]):
                    return 0.0
                left.append(returned)
            if holder.job.priority > job.job.priority or (job.is_rigid and not returned):
                return 0.0
            if not holder.is_enough(left):
                if returned or not self._yields(holder, job, name) or holder in self.turns:
                    return 0.0
                left = []
            # The holder also has to wait for the device to join it again.
            back_s = holder.join_s(name)
            holder_s = holder.left_s / holder.rate(held)
            loss = -self._change(holder, left, min(horizon_s, holder_s) + back_s)
            horizon_s = min(horizon_s, holder_s + back_s)
            if self._are_level(job, holder):
                loss *= max(1.0, self.weights[job] / self.weights[holder])
        return self._change(job, after, horizon_s) - MARGIN * max(0.0, loss)

    def _are_level(self, job: Forecast, other: Forecast) -> bool:
        """Return whether a running job may rank above another only by an error of measurement."""
        is_peer = bool(self.before[job]) and job.job.priority == other.job.priority
        return is_peer and other.left_s < job.left_s * MARGIN * max(job.doubt, other.doubt)

    def _change(self, job: Forecast, after: Sequence[str], horizon_s: float) -> float:
        before = self.before[job]
        gained = job.work(before, after, horizon_s) - job.work(before, self.given[job], horizon_s)
        return self.weights[job] * gained

    def reasons(self) -> dict[int, str]:
        """Say for each job why it has its devices, or why it waits."""
        devices = list(self.devices.values())
        idle = [self.devices[name] for name in self.names if name not in self.holders]
        running = [job for job in self.order if self.given[job]]
        reasons = {}
        for job in self.order:
            names = self.given[job]
            if names:
                has_idle = any(map(job.can_use, idle))
                reasons[job.job.id] = why_it_runs(job, names, job in self.turns, has_idle)
            else:
                usable = filter(job.can_use, devices)
                rivals = {self.holders.get(device.name) for device in usable}
                last = next((each for each in reversed(running) if each in rivals), None)
                blocked = self.reserved_for.get(job) if idle else None
                reasons[job.job.id] = why_it_waits(job, devices, last, last in self.turns, blocked)
        return reasons


def _fewest(job: Forecast, names: Sequence[str]) -> list[str]:
    """Return the first devices that are enough for a job, or none if there are too few."""
    limit = max(job.min_devices, job.job.max_devices or len(names))
    for count in range(job.min_devices, len(names) + 1):
        chosen = job.largest(names[:count], limit)
        if job.is_enough(chosen):
            return chosen
    return []
