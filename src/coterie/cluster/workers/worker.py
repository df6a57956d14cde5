"""Runs a coordinator's commands on an agent.

One thread computes, while the event loop receives the next requests and sends earlier responses.
Waiting commands run in the order of their priorities, so urgent ones can go first.
Asynchronous commands, transfers and the requests of a replica run concurrently on the event loop.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import json
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from queue import PriorityQueue
from typing import Any

import torch

from coterie.cluster.workers.link_service import LinkService, Peers
from coterie.cluster.workers.wire import (
    CREATE,
    FORWARDED,
    LINK,
    REPLICA,
    Message,
    Tickets,
    without_tensors,
)
from coterie.errors import CoterieError, JobError, quoted
from coterie.machine.compute.device_failure import has_device_failed
from coterie.machine.compute.gpu_health import exit_if_gpu_is_broken
from coterie.machine.compute.torch_device import is_out_of_memory
from coterie.machine.host.keep_awake import note_request
from coterie.machine.limits.throttle import DutyCycle
from coterie.machine.processes.activity_meter import ActivityMeter
from coterie.machine.processes.watchdog import CHECK_S, Watchdog, cpu_clock
from coterie.tracebacks import where_thread_stands

_LOGGER = logging.getLogger("coterie.cluster.workers")

MIN_SILENCE_S = 300.0  # A command may wait for a slow disk or a stalled download.
MIN_LOOP_SILENCE_S = 30.0


@dataclass(frozen=True)
class StageContext:
    """What a service knows about its agent."""

    device: str = "cpu"
    memory_bytes: int | None = None  # the limit from `--memory`
    root: Path = Path()  # the folder of the user's code
    # The agent's owner has allowed the code that `offer["run"]` names, but no other code.
    offer: Mapping[str, Any] = field(default_factory=dict)
    duty: DutyCycle = field(default_factory=lambda: DutyCycle(1.0))
    fetch: Callable[[str, bytes], Future[bytes]] | None = None  # `FetchClient.request`
    peers: Peers | None = None  # the direct links of a joined stage


Services = Mapping[str, Callable[[StageContext], object]]
Parts = tuple[Sequence[Any], Sequence[Any]]  # the frames of a request, and of any previous output


def command[Method: Callable[..., Message | Awaitable[Message | None] | None]](
    method: Method,
) -> Method:
    """Allow the coordinator to call this method of a service."""
    vars(method)["is_command"] = True
    return method


def side_command[Method: Callable[..., Message | Awaitable[Message | None] | None]](
    method: Method,
) -> Method:
    """Declare a command that runs in another thread, so that it waits for no computation."""
    vars(method)["skips_queue"] = True
    return command(method)


class StageWorker:
    """Dispatches commands such as `train.forward` to services, which are created on first use."""

    def __init__(self, services: Services, context: StageContext) -> None:
        self._factories = services
        self._context = context
        self.services: dict[str, Any] = {}
        self._links = LinkService(context.peers)
        self._waiting = PriorityQueue[tuple[float, int, str, Parts, Future[Any]]]()
        self._is_closed = threading.Event()
        self._has_device_failed = False
        self._arrivals = itertools.count()
        self._thread = ThreadPoolExecutor(
            1, "stage", _set_up_thread, (torch.get_num_threads(), torch.device(context.device))
        )
        self._thread_id = self._thread.submit(threading.get_ident).result()
        self._watchdog = Watchdog(MIN_SILENCE_S, cpu_clock(self._thread_id))
        self._meter = ActivityMeter()

    def watch(self, on_hang: Callable[[], object]) -> None:
        """Call `on_hang` from another thread once this agent hangs, which its connection hides."""
        loop = asyncio.get_running_loop()
        responded = threading.Event()
        # A replica computes a quick model on the event loop, so the loop itself can hang.
        loop_watchdog = Watchdog(MIN_LOOP_SILENCE_S, cpu_clock(threading.get_ident()))

        def check() -> None:
            while not (loop_watchdog.is_hung or self._has_hung_service()):
                if responded.is_set():
                    responded.clear()
                    loop_watchdog.begin(1)
                    with suppress(RuntimeError):  # The loop has just been closed.
                        loop.call_soon_threadsafe(responded.set)
                if self._is_closed.wait(CHECK_S):
                    return
                loop_watchdog.check()
                self._watchdog.check()
            on_hang()

        responded.set()
        threading.Thread(target=check, name="watchdog", daemon=True).start()

    def _has_hung_service(self) -> bool:
        is_replica_hung: bool = getattr(self.services.get(REPLICA), "is_hung", False)
        return self._watchdog.is_silent or self._has_device_failed or is_replica_hung

    def close(self) -> None:
        """Drop the waiting commands, and release the services with their weights."""
        self._is_closed.set()
        self._thread.shutdown(wait=False, cancel_futures=True)
        self.services.clear()

    async def respond(self, frames: Sequence[Any]) -> list[Any]:
        """Run a command. The first frame of the response describes its error, or is empty."""
        if frames[0] == FORWARDED:
            return [*await self.services[REPLICA].respond(frames[1:])]
        name, argument, *tickets = json.loads(bytes(frames[0]))
        try:
            if name == f"{LINK}where":
                place = where_thread_stands(self._thread_id) if self._watchdog.is_in_call else ""
                return [b"", json.dumps([place, self._meter.read()]).encode()]
            if name.startswith(LINK):
                return [b"", *await self._links.run(name.removeprefix(LINK), argument, frames[1:])]
            if tickets:
                return await self._run_in_chain(name, argument, frames[1:], Tickets(*tickets))
            service, _, method_name = name.partition(".")
            method: Any = getattr(self.services.get(service), method_name, None)
            if getattr(method, "skips_queue", False):
                return await self._run_aside(method, Message.from_frames(frames[1:]))
            return await self._queue(name, argument, (frames[1:], ()))
        except Exception as error:
            return _failure(name, error)

    async def _run_aside(self, method: Callable[[Message], Message], request: Message) -> list[Any]:
        return await asyncio.to_thread(lambda: _success(method(request)))

    async def _run_in_chain(
        self, name: str, priority: float, frames: Sequence[Any], tickets: Tickets
    ) -> list[Any]:
        mailbox = self._links.mailbox
        mailbox.drop_before(tickets.oldest)
        previous = await mailbox.take_in_turn(name, tickets.source) if tickets.source else ()
        failure, *output = response = await self._queue(name, priority, (frames, previous))
        if failure or not tickets.target:
            return response
        mailbox.put(tickets.target, output)
        return [failure, *without_tensors(output)]

    async def _queue(self, name: str, priority: float, parts: Parts) -> list[Any]:
        note_request()
        response: Future[Any] = Future()
        self._waiting.put((priority, next(self._arrivals), name, parts, response))
        self._thread.submit(self._run_next)
        try:
            result = await asyncio.wrap_future(response)
        except asyncio.CancelledError:
            response.add_done_callback(_close_coroutine)
            raise
        return result if isinstance(result, list) else _success(await result)

    def _run_next(self) -> None:
        _, _, name, (frames, previous), response = self._waiting.get()
        if not response.set_running_or_notify_cancel():
            return
        began_s = time.perf_counter()
        self._watchdog.begin(1)
        try:
            request = Message.from_frames(frames)
            if previous:
                request = request.after(Message.from_frames(previous))
            result = self._run(name, request)
            if not inspect.iscoroutine(result):
                result = _success(result)
        except BaseException as error:  # The coordinator would otherwise wait forever.
            result = _failure(name, error)
            if has_device_failed(self._context.device):
                exit_if_gpu_is_broken(quoted(error))
                self._has_device_failed = True  # This makes the agent leave, so it comes last.
        self._watchdog.end(busy_s := time.perf_counter() - began_s)
        if rest_s := self._context.duty.rest_s(busy_s):
            time.sleep(rest_s)
        response.set_result(result)

    def _run(self, name: str, request: Message) -> Any:
        service, _, method_name = name.partition(".")
        if service not in self.services and service in self._factories:
            self.services[service] = self._factories[service](self._context)
        if service in self.services and method_name == CREATE:
            return None
        method: Any = getattr(self.services.get(service), method_name, None)
        if not getattr(method, "is_command", False):
            raise JobError(
                f"This agent does not know the command {name!r}. Install the same version of "
                "Coterie on all machines."
            )
        return method(request)


def _close_coroutine(response: Future[Any]) -> None:
    if not response.cancelled() and inspect.iscoroutine(result := response.result()):
        result.close()


def _success(response: Message | None) -> list[Any]:
    return [b"", *(response or Message()).frames()]


def _failure(name: str, error: BaseException) -> list[Any]:
    if not isinstance(error, CoterieError):
        _LOGGER.error("The command %s failed.", name, exc_info=error)
    return [json.dumps([quoted(error), is_out_of_memory(error)]).encode()]


def _set_up_thread(num_threads: int, device: torch.device) -> None:
    if device.type != "cpu" and device.index:
        torch.accelerator.set_device_index(device.index)
    torch.set_num_threads(num_threads)
    torch.set_flush_denormal(True)  # Denormals, as in decayed moments, are slow.
