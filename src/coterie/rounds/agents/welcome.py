"""The handshake with which an agent or the parameter server joins a run."""

from __future__ import annotations

import os

import torch

import coterie
from coterie.cluster.transport.control.channel import ControlClient
from coterie.cluster.transport.control.messages import Hello, Stop, Welcome, WhoAreYou
from coterie.config.job import Job
from coterie.errors import JoinError
from coterie.machine.compute.memory_limit import own_limit_bytes
from coterie.machine.compute.torch_device import device_free_bytes, device_id, free_bytes
from coterie.machine.host.identity import machine_id
from coterie.machine.limits.resources import granted_cores
from coterie.machine.network.addresses import doctor_advice
from coterie.runs.log.event_text import printable
from coterie.sync.parser import parse


def make_hello(name: str, endpoint: str, device: str) -> Hello:
    """Build the first message to the coordinator, with the name, the machine and the endpoint."""
    return Hello(
        name=name,
        pid=os.getpid(),
        cores=granted_cores(),
        memory_bytes=device_free_bytes(device),
        limit_bytes=own_limit_bytes(),
        allowed_bytes=own_limit_bytes() and free_bytes(device),
        device=device_id(device),
        endpoint=endpoint,
        torch_version=torch.__version__,
        machine_id=machine_id(),
        version=coterie.__version__,
    )


def receive_welcome(
    client: ControlClient, hello: Hello, coordinator: str, timeout_s: float | None = None
) -> Welcome:
    """Introduce this process to the coordinator, and return its response.

    Raises JoinError if it is not admitted, or if nobody accepts a connection for `timeout_s`.
    """
    client.send(hello)
    while isinstance(welcome := client.next_message(timeout_s), WhoAreYou):
        client.send(hello)  # the coordinator was restarted after the first one
    if isinstance(welcome, Stop):
        raise JoinError(f"Could not join the run at {coordinator}: {welcome.reason}")
    if not isinstance(welcome, Welcome):
        raise JoinError(
            f"No coordinator at {coordinator} accepted this key. Check the address, and copy "
            f"join.key again. {doctor_advice(coordinator)}"
        )
    return welcome


def may_connect_to_peers(job: Job) -> bool:
    """Return whether a job's agents may synchronise directly, and so must listen for each other.

    >>> from coterie.config.job import TaskSpec
    >>> task = TaskSpec(model="shop:net", train="shop:orders", test="shop:last")
    >>> job = Job(name="x", task=task, optimizer="torch.optim:SGD", batch=8, until={"epochs": 3})
    >>> server_job = job.model_copy(update={"strategy": "parameter-server"})
    >>> may_connect_to_peers(job), may_connect_to_peers(server_job)
    (True, False)
    """
    if job.has_separate_tasks:
        return False
    return job.strategy == "auto" or parse(job.strategy).exchange.transport != "server"


def describe_work(job: Job) -> str:
    """Describe what an agent will do, for the owner of its machine.

    >>> from coterie.config.task_specs import TaskSpec
    >>> task = TaskSpec(model="shop:net", train="shop:orders", test="shop:last")
    >>> job = Job(name="x", task=task, optimizer="torch.optim:SGD", batch=8, until={"epochs": 3})
    >>> describe_work(job)
    'x: trains shop:net on shop:orders, until epochs 3'
    """
    if job.script is not None:
        work = f"runs {' '.join((job.script.path, *job.script.args))}"
    else:
        assert job.task is not None
        work = job.task.describe()
    limits = " or ".join(f"{name} {limit:g}" for name, limit in job.until.items())
    return printable(f"{job.name}: {work}" + (f", until {limits}" if limits else ""))
