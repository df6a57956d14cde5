"""Run a Coterie job as a client of a Flower server. This module needs the extra `flower`.

The job's `task.train` and `task.test` are the client's own data. Flower manages the connection.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError, TrainingError
from coterie.federation.external_client import Array, ExternalClient, ModelMismatch
from coterie.sync.privacy.ledger import BudgetSpent

JobPath = str | Path
_WEIGHT = "num-examples"  # the key by which Flower's strategies weight their average


def client_app(job: JobPath | Callable[[Any], JobPath] | None = None) -> Any:
    """Create a Flower `ClientApp` that trains and evaluates a job.

    Use it with the strategies of `flwr.serverapp.strategy`. The job is read for each message. If it
    fails, the cause goes to the client's log and not to the server, because it may quote a record.

    Args:
        job: The path of a job file, or a function that takes Flower's `Context` and returns one.
            The default is the setting `job` of the node's `--node-config`.

    Returns:
        A `flwr.clientapp.ClientApp`.

    Raises:
        JobError: If Flower is not installed.
    """
    require_package("flwr", "coterie.flower")
    from flwr.clientapp import ClientApp

    def handler(answer: Callable[[ExternalClient, Any], Any]) -> Callable[[Any, Any], Any]:
        def handle(message: Any, context: Any) -> Any:
            path = job(context) if callable(job) else job or context.node_config.get("job")
            if not path:
                raise JobError(
                    "No job file was given. Start the node with --node-config "
                    "'job=\"/path/to/job.yaml\"'."
                )
            with _errors_kept_here():
                return answer(ExternalClient(Path(path)), message)

        return handle

    app = ClientApp()
    app.train()(handler(_train))
    app.evaluate()(handler(_evaluate))
    return app


def client(job: JobPath) -> Any:
    """Create a Flower `Client` for the strategies of `flwr.server`, which send lists of arrays.

    Args:
        job: The path of a job file.

    Returns:
        A `flwr.client.Client`.

    Raises:
        JobError: If Flower is not installed, or the job is invalid or needs Coterie's own server.
    """
    require_package("flwr", "coterie.flower")
    from flwr.client import NumPyClient

    own = ExternalClient(Path(job))

    class JobClient(NumPyClient):  # type: ignore[misc]
        def get_parameters(self, config: Mapping[str, Any]) -> list[Array]:
            return own.first_arrays

        def fit(self, parameters: Sequence[Array], config: Mapping[str, Any]) -> Any:
            with _errors_kept_here():
                arrays, figures = own.train(_numbered(parameters), config.get("proximal_mu"))
            return list(arrays.values()), own.num_train, figures

        def evaluate(self, parameters: Sequence[Array], config: Mapping[str, Any]) -> Any:
            with _errors_kept_here():
                scores = own.evaluate(_numbered(parameters))
            return scores.get(TEST_LOSS, float("nan")), own.num_test, scores

    return JobClient().to_client()


def _train(own: ExternalClient, message: Any) -> Any:
    from flwr import app

    key, arrays = _model_in(message)
    config = {k: v for record in message.content.config_records.values() for k, v in record.items()}
    arrays, figures = own.train(arrays, config.get("proximal-mu"))
    content = {
        key: app.ArrayRecord({name: app.Array(values) for name, values in arrays.items()}),
        "metrics": app.MetricRecord({**figures, _WEIGHT: own.num_train}),
    }
    return app.Message(app.RecordDict(content), reply_to=message)


def _evaluate(own: ExternalClient, message: Any) -> Any:
    from flwr import app

    metrics = app.MetricRecord({**own.evaluate(_model_in(message)[1]), _WEIGHT: own.num_test})
    return app.Message(app.RecordDict({"metrics": metrics}), reply_to=message)


def _model_in(message: Any) -> tuple[str, dict[str, Array]]:
    records = message.content.array_records
    if len(records) != 1 or any(key.endswith("ins.parameters") for key in records):
        raise ModelMismatch(
            "The server must send one ArrayRecord, as flwr.serverapp.strategy does, but sent "
            f"{list(records)}. For the strategies of flwr.server, use coterie.flower.client."
        )
    ((key, record),) = records.items()
    return key, {name: values.numpy() for name, values in record.items()}


def _numbered(arrays: Sequence[Array]) -> dict[str, Array]:
    return {str(number): values for number, values in enumerate(arrays)}


@contextmanager
def _errors_kept_here() -> Iterator[None]:
    """Log errors locally. Flower would send their text, which may quote a record, to the server."""
    try:
        yield
    except ModelMismatch, BudgetSpent:
        raise
    except Exception:
        logging.getLogger(__name__).exception("the job failed")
        raise TrainingError("The client's job failed. Its own log has the cause.") from None
