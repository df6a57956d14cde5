"""Starts all ranks: places them on the agents that are ready, and explains the placement."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from itertools import count
from statistics import fmean

from coterie.cluster.transport.control.file_chunks import split_file
from coterie.cluster.transport.control.rank_messages import RankOrder, RankSlot
from coterie.config.support import unsupported
from coterie.machine.network.addresses import host_of
from coterie.planner.listing import format_names
from coterie.planner.placement.ranks import (
    RankHost,
    balance,
    count_ranks,
    form_nodes,
    overfull,
    suggest_ranks,
)
from coterie.runs.folder.written_files import timestamp_ns
from coterie.runs.log import events
from coterie.scripts.ranks.coordinator.run_state import Attempt, RanksRun

MAX_OUTDATED = 100  # files in an order
EARLY_S = 30.0  # Ranks that have trained for no longer than this are cheap to start again.


def settle_files(run: RanksRun) -> bool:
    """Return whether all earlier ranks have ended, and every machine has their files."""
    if not (run.num_attempts or run.is_resumed):
        return True
    # An agent that has ended its ranks also reports the new key of its address store.
    if any(status.attempt for status in run.statuses.values()):
        return False
    others = [name for name in run.statuses if not run.is_local(name)]
    return run.exchange_files(run.num_attempts, others)


def start_attempt(run: RanksRun, cause: str) -> None:
    """Start all ranks from the newest snapshot. `cause` says why earlier ranks have ended."""
    hosts = rank_hosts(run)
    for name in sorted(run.statuses.keys() - {host.name for host in hosts}):
        run.announce_back_off(name)
    counts = count_ranks(hosts, run.job.num_ranks, run.job.agents.use_all)
    run.num_attempts += 1
    orders = _orders(run, form_nodes(hosts, counts))
    ranks = {name: [slot.rank for slot in order.slots] for name, order in orders.items()}
    run.attempt = Attempt(run.num_attempts, ranks, orders)
    _announce(run, cause)
    run.home = hosts[0].name
    text = ", ".join(f"{name} runs {_describe_ranks(each)}" for name, each in ranks.items())
    reasons = _reasons(hosts, counts)
    run.outbox.log(events.Ranks(attempt=run.num_attempts, ranks=ranks, text=text, reasons=reasons))
    if not (cause or run.is_resumed) and (better := suggest_ranks(hosts, counts)):
        text = (
            f"These ranks use {balance(hosts, counts):.0%} of the agents' speed. --ranks "
            f"{better[0]} would use {better[1]:.0%}, and would change the global batch size."
        )
        run.say_once(events.ScriptMode(text=text))
    for file, data in run.snapshot.files.items() if run.snapshot else ():
        for chunk in split_file(run.num_attempts, file, data):
            run.outbox.send(run.home, chunk)


def sample_leak(run: RanksRun) -> str:
    """Say how a checkpoint would take rank 0's samples to another machine, or return ""."""
    if run.job.share_data is not False:
        return ""
    if run.job.backup_on is not None:
        return unsupported("real-ranks/backup_on")
    if run.snapshot and run.own_agents and run.is_remote(name := rank_hosts(run)[0].name):
        return (
            f"Rank 0 cannot move to {name}, because its checkpoint may hold samples and "
            "`share_data` is off. Resume the run."
        )
    return ""


def rank_hosts(run: RanksRun) -> list[RankHost]:
    """Describe the agents that are ready, beginning with the one that should run rank 0."""
    names = sorted(run.statuses, key=lambda n: (run.is_on_loopback(n), len(n), n))
    names.sort(key=lambda n: (run.is_remote(n), n != run.home))
    names = [n for n in names if not run.membership.is_set_aside(n, run.now_s)] or names[:1]
    hellos = {name: run.membership.members[name].hello for name in names}
    # Containers on one kernel have the same machine ID, but neither its files nor its loopback.
    machines = {n: f"{host_of(each.endpoint)} {each.machine_id}" for n, each in hellos.items()}
    hosts = []
    for name, own in hellos.items():
        place = machines[name], own.device
        sharing = [each for n, each in hellos.items() if (machines[n], each.device) == place]
        memory_bytes = own.limit_bytes or max(each.memory_bytes for each in sharing) / len(sharing)
        max_ranks = memory_bytes / max(1, run.rank_bytes[run.device_type(name)])
        max_ranks = min(max_ranks, run.max_ranks.get(name, max_ranks))
        speed = run.statuses[name].speed
        if run.is_local(name) and not run.job.agents.speeds:  # Their differences are noise.
            speed = fmean(run.statuses[e.name].speed for e in sharing if run.is_local(e.name))
        gpu = next(iter(run.statuses[name].gpus), "")
        hosts.append(RankHost(name, speed, max_ranks, machines[name], gpu))
    return hosts


def check_memory(run: RanksRun, attempt: Attempt) -> str:
    """Return why the ranks should be placed again, or "". Warn if that would not help."""
    hosts = rank_hosts(run)
    if not (full := overfull(hosts, {name: len(each) for name, each in attempt.ranks.items()})):
        return ""
    problem = f"The ranks on {format_names(full)} need more memory than they may use."
    is_early = not run.has_begun or run.now_s - run.training_began_s <= EARLY_S
    if is_early and not overfull(hosts, count_ranks(hosts, run.job.num_ranks)):
        return problem
    run.say_once(events.RunWarning(text=f"{problem} Lower --ranks, or add a machine."))
    return ""


def _orders(run: RanksRun, nodes: Sequence[Sequence[RankHost]]) -> dict[str, RankOrder]:
    slots = dict[str, list[RankSlot]]()
    ranks = count()
    for number, node in enumerate(nodes):
        used = [host.gpu for host in node if host.gpu]
        gpus = tuple(dict.fromkeys([*used, *run.statuses[node[0].name].gpus]))
        for local_rank, host in enumerate(node):
            place = {"local_rank": local_rank, "local_world_size": len(node), "node": number}
            slots.setdefault(host.name, []).append(RankSlot(rank=next(ranks), gpus=gpus, **place))
    hosts = [host for node in nodes for host in node]
    devices = [run.membership.members[host.name].hello.device for host in hosts if host.gpu]
    is_restart = run.is_resumed or run.num_attempts > 1
    began_s = run.snapshot and run.snapshot.meta.get("began_s")
    order = RankOrder(
        attempt=run.num_attempts,
        num_nodes=len(nodes),
        store_endpoint=run.statuses[hosts[0].name].store_endpoint,
        is_one_machine=len({host.machine for host in hosts}) == 1,
        exchanges_files=len(slots) > 1 and not all(map(run.is_local, slots)),
        device_types=tuple(sorted(set(map(run.device_type, slots)))),
        shares_gpus=len(set(devices)) < len(devices),
        may_skip=run.may_skip,
        restore_files=tuple(run.snapshot.files) if run.snapshot else (),
        restore_step=run.snapshot.step if run.snapshot else 0,
        restore_from=run.restore_from,
        restart_name=time.strftime(f"%Y-%m-%d-%H%M%S-attempt-{run.num_attempts}") * is_restart,
        earlier_since_s=began_s or run.first_step_unix_s or timestamp_ns() / 1e9,
        outdated_files=tuple(run.outdated_files()[:MAX_OUTDATED]) if is_restart else (),
    )
    return {name: order.model_copy(update={"slots": tuple(own)}) for name, own in slots.items()}


def _announce(run: RanksRun, cause: str) -> None:
    if run.snapshot is not None:
        who = "All" if run.restore_from == "coterie" else "Unless the script resumes by itself, all"
        origin = f"{who} ranks continue from Coterie's checkpoint of step {run.snapshot.step:,}."
    else:
        origin = (
            "All ranks start again at the script's first line, as under torchrun. Training "
            "continues only if the script loads its own checkpoint, and otherwise starts over."
        )
    if cause:
        run.notes.append(f"{cause} {origin}")
        run.outbox.log(events.RunWarning(text=run.notes[-1]))
        return
    num = run.job.num_ranks
    text = (
        f"The script runs with real ranks, as under torchrun with a world size of {num}. Each rank "
        "has its own batch."
    )
    run.say_once(events.ScriptMode(text=f"{text} {origin}" if run.is_resumed else text))


def _describe_ranks(ranks: Sequence[int]) -> str:
    if len(ranks) > 2 and ranks[-1] - ranks[0] == len(ranks) - 1:
        return f"ranks {ranks[0]} to {ranks[-1]}"
    return f"rank{'s' * (len(ranks) > 1)} {' and '.join(map(str, ranks))}"


def _reasons(hosts: Sequence[RankHost], counts: Mapping[str, int]) -> list[str]:
    total = sum(host.speed for host in hosts)
    return [
        *(
            f"{host.name} has {host.speed / total:.0%} of the agents' speed, and runs "
            f"{counts[host.name]} of the ranks. Its memory holds at most {int(host.max_ranks):,}."
            for host in hosts
        ),
        f"Apart from communication, the ranks use {balance(hosts, counts):.0%} of that speed.",
    ]
