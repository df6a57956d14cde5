"""A run says when its gradients may cross the network unencrypted."""

import pytest

from coterie.config.job import parse_job
from coterie.coordinator.plaintext import KAFKA_WARNING, NCCL_WARNING
from coterie.coordinator.separate.coordinator import SeparateCoordinator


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


@pytest.mark.parametrize("encrypt", [True, False])
def test_kafka_is_reported(encrypt):
    task = {"model": "m:net", "train": "m:train", "test": "m:test"}
    job = {"name": "x", "optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 9}}
    job |= {"task": {"kind": "separate", "tasks": {"a": task, "b": task}}, "encrypt": encrypt}
    job |= {"agents": 2, "knowledge": {"store": "kafka://127.0.0.1:9092/updates"}}
    coordinator, logged = SeparateCoordinator(parse_job(job), num_agents=2), []
    coordinator.run.outbox.log = logged.append
    coordinator.start(now_s=0.0)
    assert [event.text for event in logged] == [KAFKA_WARNING] * encrypt
