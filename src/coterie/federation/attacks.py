"""How simulated guests misbehave, to try a rule before relying on it."""

from __future__ import annotations

import torch

from coterie.config.federation import Attack
from coterie.federation.messages import MAX_SAMPLES, FederationMessage, Update
from coterie.federation.shared_values import from_bytes, to_bytes

STRENGTH = 10  # times the honest update: harmful, and too short to be refused


def tamper(attack: Attack, honest: FederationMessage) -> FederationMessage | None:
    """What an attacker sends in place of an honest answer; None for nothing.

    >>> honest = Update(layout="", num_samples=5, payload=to_bytes(torch.ones(1)))
    >>> from_bytes(tamper("sign-flip", honest).payload)
    tensor([-10.])
    """
    if attack == "silent":
        return None
    if not isinstance(honest, Update):
        return honest
    update_N = from_bytes(honest.payload)
    if attack == "noise":
        update_N = torch.randn_like(update_N) * update_N.square().mean().sqrt()
    factor = {"nan": torch.nan, "huge-weight": -1}.get(attack, -STRENGTH)
    claim = {"num_samples": MAX_SAMPLES} if attack == "huge-weight" else {}
    return honest.model_copy(update={"payload": to_bytes(update_N * factor), **claim})
