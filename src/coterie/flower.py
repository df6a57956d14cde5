"""A job as a client in somebody's Flower federation. Needs the extra `flower`.

The job's task.train and task.test are the client's own data. Flower keeps the connection.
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
_WEIGHT = "num-examples"  # by which Flower's strategies average


def client_app(job: JobPath | Callable[[Any], JobPath] | None = None) -> Any:
    """A Flower ClientApp that trains and evaluates a job.

    `job` is a job file, or a function from Flower's Context to one; by default it is the node's
    own setting `job`.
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
    """A Flower Client, for servers of the older interface, which send lists of arrays."""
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
    """Flower sends an error's text to the server, and that text may quote a record."""
    try:
        yield
    except (ModelMismatch, BudgetSpent):
        raise
    except Exception:
        logging.getLogger(__name__).exception("the job failed")
        raise TrainingError("The client's job failed. Its own log has the cause.") from None
