from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import MagicMock

import pytest

from coterie.cluster.transport.data import kafka
from coterie.cluster.transport.data.kafka import KafkaTopic
from coterie.errors import JobError, JoinError, KnowledgeUpdateError

MAX_ATTEMPTS = 600  # each waits a little in the library


@pytest.fixture
def broker() -> Iterator[str]:
    """The mock broker of librdkafka, on a port of this machine."""
    library = pytest.importorskip("confluent_kafka", reason="needs confluent-kafka")
    mock = library.Producer({"test.mock.num.brokers": 1, "log_level": 2})
    [found] = mock.list_topics("updates", timeout=10).brokers.values()
    yield f"kafka://{found.host}:{found.port}/updates"
    mock.flush(0)


def until(found: Callable[[], Any]) -> Any:
    for _ in range(MAX_ATTEMPTS):
        if value := found():
            return value
    raise AssertionError("there was no result")


@pytest.mark.processes
def test_updates_reach_others_through_a_broker(broker: str) -> None:
    ann, bob = KafkaTopic(broker, "ann"), KafkaTopic(broker, "bob")
    received: list[bytes] = []

    def send_and_read() -> list[bytes]:
        # Readers start at the end of the topic, so repeat until the other one is ready.
        ann.send(b"greek")
        bob._consumer.poll(0.05)
        received.extend(bob.read())
        return received

    assert until(send_and_read)[0] == b"greek"
    assert ann.read() == []
    ann.close()
    bob.close()


@pytest.mark.processes
def test_an_unreachable_broker_raises_without_waiting() -> None:
    pytest.importorskip("confluent_kafka", reason="needs confluent-kafka")
    ann = KafkaTopic("kafka://127.0.0.1:9/updates", "ann")

    def refused() -> str:
        try:
            ann._producer.poll(0.05)
            ann.send(b"greek")
        except JoinError as error:
            return str(error)
        return ""

    assert "Cannot reach the Kafka broker" in until(refused)


def test_a_missing_library_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    import sys

    monkeypatch.setitem(sys.modules, "confluent_kafka", None)
    with pytest.raises(JobError, match='pip install "confluent-kafka'):
        kafka._import_kafka()


class Refusal(Exception):
    """An error of the library."""

    MSG_SIZE_TOO_LARGE = 10

    def code(self) -> int:
        return self.MSG_SIZE_TOO_LARGE

    def str(self) -> str:
        return "too large"


def test_messages_without_a_value_and_errors_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def message(value: bytes | None, error: object = None, origin: bytes = b"bob") -> MagicMock:
        answers = {"value": value, "error": error, "headers": [("origin", origin)]}
        return MagicMock(**{f"{name}.return_value": found for name, found in answers.items()})

    library = MagicMock()
    monkeypatch.setattr(kafka, "_import_kafka", lambda: library)
    library.Consumer.return_value.consume.return_value = [
        message(b"greek"),
        message(None),
        message(b"", error="the end of the partition"),
        message(b"own", origin=b"ann"),
        message(b"latin"),
    ]
    assert KafkaTopic("kafka://127.0.0.1:9/updates", "ann").read() == [b"greek", b"latin"]


@pytest.mark.parametrize("by", ["library", "broker"])
def test_a_too_large_update_is_reported(by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    library = MagicMock(KafkaException=Refusal, KafkaError=Refusal)
    monkeypatch.setattr(kafka, "_import_kafka", lambda: library)
    ann, producer = KafkaTopic("kafka://127.0.0.1:9/updates", "ann"), library.Producer.return_value
    if by == "library":
        producer.produce.side_effect = Refusal(Refusal())
    else:
        ann.send(b"greek")
        message = MagicMock(**{"value.return_value": b"greek"})
        producer.produce.call_args.kwargs["on_delivery"](Refusal(), message)
    with pytest.raises(KnowledgeUpdateError, match=r"an update of 5 bytes: too large. Compress"):
        ann.send(b"greek")
