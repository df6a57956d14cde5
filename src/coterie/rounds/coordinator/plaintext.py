"""Says what a plan would gain from NCCL, which needs --no-encrypt between machines."""

from __future__ import annotations

from dataclasses import replace

from coterie.machine.network.addresses import host_of
from coterie.rounds.coordinator.state.planning import uses_server
from coterie.rounds.coordinator.state.run_state import Run
from coterie.sync.parser import parse
from coterie.world import Decision

MAX_SLOW_BYTES_PER_S = 1.25e8  # Encrypting keeps up with a link of 1 Gbit/s.
NCCL_REASON = (
    "Updates pass through main memory, because NCCL cannot encrypt them. On a network that you "
    "trust, --no-encrypt allows NCCL, which would {gain}."
)


def with_encryption_reason(run: Run, decision: Decision) -> Decision:
    """Add to a plan what NCCL could gain, if only encryption rules it out."""
    option = decision.chosen
    members = run.membership.members
    hellos = [members[name].hello for name in option.shares if name in members]
    has_only_gpus = all(hello.device.startswith("cuda") for hello in hellos)
    is_spread = len({host_of(hello.endpoint) for hello in hellos}) > 1
    if not (run.job.encrypt and has_only_gpus and is_spread) or uses_server(parse(option.strategy)):
        return decision
    links = decision.world.subset(tuple(option.shares)).links
    if any(link.bytes_per_s <= MAX_SLOW_BYTES_PER_S for link in links):
        gain = "gain little on links of this speed"
    else:
        fraction = (option.exchange_s - option.hidden_s) / option.round_s
        gain = f"save at most {fraction:.0%} of the time"
    return replace(decision, reasons=(*decision.reasons, NCCL_REASON.format(gain=gain)))
