"""Updates cross the network unencrypted only if the user has asked for that."""

import pytest

from coterie.config.job import parse_job
from coterie.errors import JobError
from coterie.launch.start.choose_trainer import check_kafka


@pytest.mark.parametrize(
    ("gpus", "settings", "is_named"),
    [("abc", {}, True), ("a", {}, False), ("abc", {"encrypt": False}, False)],
)
def test_the_plan_says_what_nccl_would_gain(harness, gpus, settings, is_named):
    class WithGpus(harness):
        def hello(self, name, endpoint=""):
            device = f"cuda {name}" if name in gpus else "cpu"
            return super().hello(name, endpoint).model_copy(update={"device": device})

    h = WithGpus(**settings).run_until_training()
    assert ("--no-encrypt" in str(h.run.planning.decisions[0].reasons)) == is_named
    assert not h.events_of("warning")


def start(broker, encrypt):
    task = {"model": "m:net", "train": "m:train", "test": "m:test"}
    job = {"name": "x", "optimizer": "torch.optim:SGD", "batch": 8, "until": {"steps": 9}}
    job |= {"task": {"kind": "separate", "tasks": {"a": task, "b": task}}, "encrypt": encrypt}
    job |= {"agents": 2, "knowledge": {"store": f"kafka://127.0.0.1:9,{broker}:9/updates"}}
    check_kafka(parse_job(job))


def test_a_remote_broker_needs_no_encrypt():
    start("localhost", encrypt=True)
    start("broker.example", encrypt=False)
    with pytest.raises(JobError, match="--no-encrypt"):
        start("broker.example", encrypt=True)
