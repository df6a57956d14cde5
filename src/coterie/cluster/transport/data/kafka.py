"""Sends knowledge updates through a Kafka topic, if a job names one.

All agents use one partition, which keeps the updates in order, and read only what is written after
they connect. Securing the connection is up to the broker. Receivers validate every update, whatever
its transport.
"""

from __future__ import annotations

from typing import Any

from coterie.config.installed import install_command
from coterie.errors import JobError, JoinError, KnowledgeUpdateError

URL_PREFIX = "kafka://"
MAX_MESSAGE_BYTES = 1 << 26
READ_BATCH = 1000  # messages
FLUSH_TIMEOUT_S = 2.0
PARTITION = 0
_ORIGIN_HEADER = "origin"  # the header with the sender's name


class KafkaTopic:
    """Writes to a topic, and reads what others wrote.

    `url` is kafka://HOST:PORT/TOPIC, and may name several brokers, separated by commas.
    """

    def __init__(self, url: str, me: str) -> None:
        kafka = self._kafka = _import_kafka()
        servers, _, self._topic = url.removeprefix(URL_PREFIX).rpartition("/")
        self._me = me.encode()
        self._unreported_error = self._last_error = ""  # of a broker that cannot be reached
        self._rejection = ""  # why the broker did not accept a message
        common_options = {"bootstrap.servers": servers, "error_cb": self._on_error, "log_level": 2}
        self._producer = kafka.Producer(
            {**common_options, "linger.ms": 5, "message.max.bytes": MAX_MESSAGE_BYTES}
        )
        consumer_options = {"group.id": f"coterie-{me}", "enable.auto.commit": False}
        consumer_options |= {"fetch.message.max.bytes": MAX_MESSAGE_BYTES}
        self._consumer = kafka.Consumer(
            {**common_options, **consumer_options, "auto.offset.reset": "latest"}
        )
        partition = kafka.TopicPartition(self._topic, PARTITION, kafka.OFFSET_END)
        self._consumer.assign([partition])

    def send(self, data: bytes) -> None:
        """Write to the topic without waiting.

        Raises JoinError if the broker cannot be reached, and KnowledgeUpdateError if it did not
        accept this message or an earlier one.
        """
        self._producer.poll(0)
        if rejection := self._rejection:
            self._rejection = ""  # the next message may be smaller
            raise KnowledgeUpdateError(rejection)
        if self._unreported_error:
            self._unreported_error = ""  # the next call tries again
            raise JoinError(
                f"Cannot reach the Kafka broker: {self._last_error}. Check knowledge.store."
            )
        try:
            self._producer.produce(
                self._topic,
                data,
                partition=PARTITION,
                headers=[(_ORIGIN_HEADER, self._me)],
                on_delivery=self._on_delivery,
            )
        except BufferError as error:
            raise JoinError(f"The Kafka broker is not accepting updates: {error}") from error
        except self._kafka.KafkaException as error:
            raise KnowledgeUpdateError(_rejection_text(len(data), error.args[0])) from error

    def read(self) -> list[bytes]:
        """Return what other agents have written since the last call, without waiting.

        Messages without a value, which mark deletions in compacted topics, are skipped.
        """
        messages = self._consumer.consume(READ_BATCH, timeout=0.0)
        valid = [m for m in messages if m.error() is None and m.value() is not None]
        return [m.value() for m in valid if dict(m.headers() or ()).get(_ORIGIN_HEADER) != self._me]

    def close(self) -> None:
        """Send what is queued, then disconnect."""
        self._producer.flush(FLUSH_TIMEOUT_S)
        self._consumer.close()

    def _on_error(self, error: Any) -> None:
        self._unreported_error = self._last_error = str(error)

    def _on_delivery(self, error: Any, message: Any) -> None:
        if error is None:
            self._unreported_error = ""
        elif error.code() == self._kafka.KafkaError.MSG_SIZE_TOO_LARGE:
            self._rejection = _rejection_text(len(message.value()), error)
        else:
            self._on_error(error)


def _rejection_text(num_bytes: int, error: Any) -> str:
    return (
        f"Kafka rejected an update of {num_bytes:,} bytes: {error.str()}. Compress it with "
        f"knowledge.codec, or raise the broker's message.max.bytes, up to {MAX_MESSAGE_BYTES:,}."
    )


def _import_kafka() -> Any:
    try:
        import confluent_kafka
    except ImportError:
        raise JobError(
            f"Kafka needs the package confluent-kafka. Run {install_command('confluent_kafka')}, "
            "or remove knowledge.store from the job."
        ) from None
    return confluent_kafka
