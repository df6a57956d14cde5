"""Deploys a trained model with Ray Serve, which places, watches and restarts its replicas.

`coterie.engines.ray.serve_app:build` is the `import_path` in a file of Ray Serve or of KubeRay.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import ray
from ray import serve
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from coterie.config.validation import validate
from coterie.engines.ray.__main__ import connect
from coterie.engines.ray.actor_errors import failure_reason
from coterie.engines.ray.placement import CPU, GPU
from coterie.engines.ray.serve_replica import AskHost, RunHost, ServeArguments, open_replica
from coterie.errors import JobError, JoinError
from coterie.serving.http.access import Access
from coterie.serving.http.app import ServingApp

DEPLOYMENT = "model"  # the name by which Ray Serve files configure the replicas
MAX_ONGOING = 1024  # requests per replica and per proxy queue; Ray's default of 5 prevents batching
LOGGING = {"enable_access_log": False, "log_level": "WARNING"}


def build(args: Mapping[str, Any]) -> Any:
    """Build the Ray Serve application that serves a trained model.

    Args:
        args: The `args` of the application in a Ray Serve file, with the keys of `ServeArguments`.

    Returns:
        The bound deployment.

    Raises:
        JobError: If an argument is invalid, or `token_file` is missing.
    """
    arguments = validate(ServeArguments, dict(args), "args", "args", "correct them")
    if not arguments.token_file:
        raise JobError(
            "`token_file` is missing from args. Other machines can reach Ray Serve, so name a "
            "file on the nodes that contains the clients' token."
        )
    return _deployment(arguments).bind()


@contextmanager
def connected(address: str, http_options: Mapping[str, Any]) -> Iterator[None]:
    """Run Ray Serve on a cluster within the context. Raise JobError if it is already running."""
    try:
        connect(address)
        logging.getLogger("ray.serve").disabled = True
        if (status := serve.status()).proxies or status.applications:
            # A running Ray Serve would ignore the requested address, and others may depend on it.
            raise JobError(
                f"Ray Serve is already running at {address}. Stop it with `serve shutdown`, or "
                f"add {__name__}:build to its applications."
            )
        with ExitStack() as stack:
            stack.callback(serve.shutdown)
            serve.start(http_options=dict(http_options), logging_config=LOGGING)
            yield
    except (RayError, ConnectionError, TimeoutError) as error:
        raise JoinError(
            f"Ray Serve failed at {address}: {failure_reason(error)}. Check the cluster with ray "
            "status."
        ) from None
    finally:
        ray.shutdown()


@contextmanager
def deployed(
    arguments: ServeArguments, access: Access, host: RunHost, num_replicas: int
) -> Iterator[AskHost]:
    """Run replicas within the context. At its end, they finish the requests they have accepted."""
    resources = _resources(arguments.device, num_replicas)
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
    placed = ray.remote(RunHost).options(num_cpus=0, scheduling_strategy=here, max_restarts=-1)
    ask_host = partial(_ask, placed.remote(host.source, host.step, host.ships_code))
    deployment = _deployment(arguments, access, ask_host).options(
        num_replicas=num_replicas, ray_actor_options=resources, max_constructor_retry_count=1
    )
    try:
        serve.run(deployment.bind(), name=arguments.name)
    except RuntimeError as error:
        application = serve.status().applications.get(arguments.name)
        status = application and application.deployments.get(DEPLOYMENT)
        # Only the status has the traceback.
        cause = RuntimeError(status.message) if status else error
        reason = re.sub(r"^coterie\.errors\.\w+: ", "", failure_reason(cause))
        raise JobError(f"A replica on Ray could not open the model: {reason}") from None
    yield ask_host
    serve.delete(arguments.name)


def _resources(device: str, num_replicas: int) -> dict[str, int]:
    """Return a replica's CPU and GPU reservation, checked because Ray would wait silently."""
    free = ray.available_resources()
    needed = [CPU, GPU] if free.get(GPU) and device != "cpu" else [CPU]
    for kind in needed:
        if free.get(kind, 0) < num_replicas:
            raise JobError(
                f"Each of the {num_replicas} replicas needs a free {kind}, but the Ray cluster "
                f"has {free.get(kind, 0):g}. Add nodes, or choose fewer --replicas."
            )
    return {"num_cpus": 1, "num_gpus": int(GPU in needed)}


def _deployment(
    arguments: ServeArguments, access: Access | None = None, ask_host: AskHost | None = None
) -> Any:
    stack = ExitStack()  # each replica gets a copy, together with its class
    opened: list[ServingApp] = []

    def open_app() -> ServingApp:
        name = serve.get_replica_context().replica_id.unique_id
        replica = open_replica(arguments, access or arguments.access(), ask_host, name)
        opened.append(stack.enter_context(replica))
        return opened[-1]

    class Replica:
        """A replica. Ray Serve calls `__del__` after its last response."""

        def check_health(self) -> None:
            """Raise an error if the model hangs, so that Ray Serve replaces the replica."""
            if any(app.is_hung for app in opened):
                raise RuntimeError("The model hangs.")

        def __del__(self) -> None:
            stack.close()

    return serve.deployment(
        serve.ingress(open_app)(Replica),
        name=DEPLOYMENT,
        max_ongoing_requests=MAX_ONGOING,
        max_queued_requests=MAX_ONGOING,
        logging_config=LOGGING,
    )


def _ask(actor: Any, method: str, *arguments: Any) -> Any:
    return ray.get(getattr(actor, method).options(max_task_retries=1).remote(*arguments))
