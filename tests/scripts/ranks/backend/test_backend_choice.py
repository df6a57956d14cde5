"""The backend follows from where the ranks run, and from what the script requested."""

import pytest

from coterie.scripts.ranks.backend.choice import choose_backend, describe_backend
from coterie.scripts.ranks.contract import RankNetwork

CUDA = {"device_types": ("cuda",)}


@pytest.mark.parametrize(
    ("facts", "requested", "chosen", "words"),
    [
        ({}, "nccl", "gloo", "Gloo within one machine"),
        ({"is_one_machine": False, "encrypts": False}, None, "gloo", "without encryption"),
        ({"is_one_machine": False, **CUDA}, "nccl", "coterie", "encrypted between machines"),
        (CUDA, "NCCL", "nccl", "NCCL"),
        (CUDA, "gloo", "gloo", "Gloo"),
        (CUDA, None, "cpu:gloo,cuda:nccl", "NCCL"),
        ({"shares_gpus": True, **CUDA}, "nccl", "coterie", "share a GPU"),
        ({"device_types": ("cpu", "cuda")}, "gloo", "coterie", "different types"),
        ({"device_types": ("mps",)}, "gloo", "coterie", "do not support `mps`"),
    ],
)
def test_choice(facts, requested, chosen, words):
    network = RankNetwork(0, 2, "", **facts)
    assert choose_backend(network, requested) == choose_backend(network, chosen) == chosen
    assert "nccl" not in choose_backend(network, requested, has_nccl=False)
    assert words in describe_backend(network)
