"""Large batches of images reuse the memory of earlier ones."""

from collections import deque

import torch

from coterie.machine.compute import host_copies


def test_a_batch_s_memory_is_reused_only_after_its_last_view_is_gone(monkeypatch):
    monkeypatch.setattr(host_copies, "_spare_buffers", deque())

    def stack(value, num_samples):
        sample = torch.full((host_copies.MIN_REUSED_BYTES,), value, dtype=torch.uint8)
        return host_copies.stack_for(torch.device("cpu"), [sample] * num_samples)

    view = stack(1, 2)[0].detach()
    other = stack(2, 2)
    assert (view.max(), other.min()) == (1, 2)
    address = view.data_ptr()
    del view
    assert len(host_copies._spare_buffers) == 1
    assert stack(3, 1).data_ptr() == address
    assert stack(4, 3).min() == 4
