"""Replicas whose calls are lost in the middle of a response."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial

from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.cluster.transport.data.calls import CallAnswerer, CallServer, send_part
from coterie.serving.replicas.replica import respond
from coterie.serving.replicas.router import ReplicaRouter


@asynccontextmanager
async def failing_replicas(apps, num_parts):
    """Replicas behind real sockets, each of whose calls is lost after some parts."""
    key, ready = CoordinatorKeys.make().join_key, asyncio.Queue()
    server = CallServer(Admission(frozenset([key.agent_public])), lambda n, _: ready.put_nowait(n))

    async def answer(app, frames):
        parts = []
        response = await respond(app, frames, parts.append)
        for part in parts[:num_parts]:
            send_part(part)
        if len(parts) >= num_parts:
            raise ConnectionError
        return response

    router, tasks = ReplicaRouter(server.call), []
    for name, app in apps.items():
        answerer = CallAnswerer(server.address, key, name)
        tasks.append(asyncio.create_task(answerer.run(partial(answer, app))))
        router.join(await ready.get())
    yield router
    await server.close()
    await asyncio.gather(*tasks)
