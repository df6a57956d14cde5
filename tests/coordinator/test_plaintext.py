"""A run says when its gradients may cross the network unencrypted."""

import pytest

from coterie.coordinator.plaintext import NCCL_WARNING


@pytest.mark.parametrize(
    ("gpus", "settings", "num_warnings"),
    [("abc", {}, 1), ("a", {}, 0), ("abc", {"encrypt": False}, 0)],
)
def test_nccl_between_machines_is_reported_once(harness, gpus, settings, num_warnings):
    class WithGpus(harness):
        def hello(self, name, endpoint=""):
            device = f"cuda {name}" if name in gpus else "cpu"
            return super().hello(name, endpoint).model_copy(update={"device": device})

    h = WithGpus(**settings).run_until_training()
    h.kill("c")
    assert len(h.run_to_end().events_of("warning", text=NCCL_WARNING)) == num_warnings
