"""How simulated guests misbehave, to try a rule before relying on it."""

from __future__ import annotations

import torch

from coterie.config.federation import Attack
from coterie.federation.compression import Compression
from coterie.federation.messages import MAX_SAMPLES, FederationMessage, Update

STRENGTH = 10  # times the honest update: harmful, and too short to be refused


def tamper(
    attack: Attack, honest: FederationMessage, uploads: Compression, round_number: int
) -> FederationMessage | None:
    """Return what an attacker sends in place of an honest response, or None for nothing."""
    if attack == "silent":
        return None
    if not isinstance(honest, Update) or not honest.payload:
        return honest
    update_N = uploads.decode(honest.payload, round_number)
    if attack == "noise":
        update_N = torch.randn_like(update_N) * update_N.square().mean().sqrt()
    factor = {"nan": torch.nan, "huge-weight": -1}.get(attack, -STRENGTH)
    claim = {"num_samples": MAX_SAMPLES} if attack == "huge-weight" else {}
    payload, _ = uploads.encode(update_N * factor, round_number)
    return honest.model_copy(update={"payload": payload, **claim})
