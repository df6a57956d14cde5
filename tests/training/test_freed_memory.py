"""Memory is returned after each step, unless most of it is needed again at once."""

import pytest

from coterie.training import freed_memory


@pytest.mark.parametrize(
    ("freed_bytes", "available_bytes", "num_returns"),
    [(150, 10_000, 5), (500, 10_000, 2), (500, 700, 5)],
    ids=["gradients", "activations", "little to spare"],
)
def test_activations_are_kept_while_there_is_memory_to_spare(
    monkeypatch, freed_bytes, available_bytes, num_returns
):
    returned = []
    monkeypatch.setattr(freed_memory, "return_freed_memory", lambda: returned.append(freed_bytes))
    monkeypatch.setattr(freed_memory, "_resident_bytes", lambda: 10_000 - sum(returned))
    monkeypatch.setattr(freed_memory, "memory_available_bytes", lambda: available_bytes)
    gradients = freed_memory.FreedGradients(num_bytes=100)
    for _ in range(5):
        gradients.give_back()
    assert len(returned) == num_returns
