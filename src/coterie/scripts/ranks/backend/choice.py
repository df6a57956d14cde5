"""Chooses the backend that carries the collectives of real ranks. Loads no torch."""

from __future__ import annotations

from coterie.scripts.ranks.contract import RankNetwork

GLOO = "gloo"
NCCL = "nccl"
COTERIE = "coterie"
GLOO_AND_NCCL = "cpu:gloo,cuda:nccl"


def choose_backend(
    network: RankNetwork, requested: str | None = None, has_nccl: bool = True
) -> str:
    """Return the backend for a group, given the one that the script requested.

    >>> choose_backend(RankNetwork(0, 2, ""), "nccl")
    'gloo'
    >>> choose_backend(RankNetwork(0, 2, "", is_one_machine=False), "gloo")
    'coterie'
    """
    if _is_encrypted(network) or _device_obstacle(network):
        return COTERIE
    name = (requested or "").lower()
    if network.device_types == ("cpu",) or not has_nccl or name == GLOO:
        return GLOO
    return NCCL if name == NCCL else GLOO_AND_NCCL


def describe_backend(network: RankNetwork) -> str:
    """Return a sentence that says how the ranks communicate."""
    if _is_encrypted(network):
        return "The ranks communicate through Coterie's backend, encrypted between machines."
    where = "within one machine" if network.is_one_machine else "without encryption"
    if obstacle := _device_obstacle(network):
        return f"The ranks communicate through Coterie's backend {where}, because {obstacle}."
    library = "Gloo" if choose_backend(network) == GLOO else "NCCL or Gloo"
    return f"The ranks communicate through {library} {where}."


def _is_encrypted(network: RankNetwork) -> bool:
    return network.encrypts and not network.is_one_machine


def _device_obstacle(network: RankNetwork) -> str:
    """Return why neither Gloo nor NCCL can connect these devices, or an empty string."""
    if len(network.device_types) > 1:
        return "they use different types of devices"
    if network.shares_gpus:
        return "some of them share a GPU"
    if network.device_types[0] not in ("cpu", "cuda"):
        return f"Gloo and NCCL do not support `{network.device_types[0]}`"
    return ""
