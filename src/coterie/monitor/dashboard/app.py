"""The dashboard's HTTP routes: static files, a stream of changes, the buttons, and metrics.

The static files contain nothing about any run and need no token. All other routes except `/healthz`
read the token from a header, which pages of other sites cannot set. A cookie would also be sent to
every other port of this machine.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from hmac import compare_digest
from pathlib import Path
from typing import Any

import orjson
import uvicorn
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from coterie.errors import CoterieError
from coterie.monitor.dashboard import metrics
from coterie.monitor.dashboard.actions import Action, Job
from coterie.monitor.dashboard.catalog import RunCatalog, WatchedRun, differences, jobs_by_run
from coterie.runs.folder.requests import REQUESTS, RunRequest, send_request
from coterie.runs.folder.run_lock import find_user
from coterie.runs.folder.stopping import await_stop

PAGE_FOLDER = Path(__file__).with_name("page")
UPDATE_S = 1.0
FIRST_READ_S = 0.2  # A long log without an index is first shown after this much reading.
MEDIA_TYPES = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".json": "application/json",
    ".svg": "image/svg+xml",
}
HEADERS = {
    "cache-control": "no-store",
    "content-security-policy": "default-src 'self'; base-uri 'none'; frame-ancestors 'none'",
    "x-accel-buffering": "no",  # Otherwise nginx would buffer the stream.
    "x-content-type-options": "nosniff",
}
CLOSE_TIMEOUT_S = 3  # Browsers get this long to receive the last update.

Handler = Callable[[Request], Awaitable[Response]]


class Dashboard:
    """Holds the ASGI application `app`. Setting `closing` ends its streams after a last update."""

    def __init__(self, catalog: RunCatalog, token: str) -> None:
        self._catalog = catalog
        self._authorization = f"Bearer {token}".encode()
        self.closing = asyncio.Event()
        files = {f"/{p.relative_to(PAGE_FOLDER).as_posix()}": p for p in PAGE_FOLDER.rglob("*")}
        files["/"] = PAGE_FOLDER / "index.html"
        self.app = Starlette(
            routes=[
                Route("/healthz", Response("ok\n", media_type="text/plain")),
                Route("/metrics", self._with_token(self._metrics)),
                Route("/api/run", self._with_token(self._run)),
                Route("/api/stream", self._with_token(self._stream)),
                Route("/api/jobs/{id:int}/{action}", self._with_token(self._job), methods=["POST"]),
                *(
                    Route(f"/api/{r}", self._with_token(partial(self._ask, r)), methods=["POST"])
                    for r in REQUESTS
                ),
                *(Route(url, _file(path)) for url, path in files.items() if path.is_file()),
            ]
        )

    def _with_token(self, handler: Handler) -> Handler:
        async def checked(request: Request) -> Response:
            given = request.headers.get("authorization", "").encode()
            if not compare_digest(given, self._authorization):
                raise HTTPException(
                    401,
                    f"The access token is {'wrong' if given else 'missing'}. Send this "
                    "dashboard's token in the header `Authorization: Bearer TOKEN`.",
                    {"www-authenticate": "Bearer"},
                )
            return await handler(request)

        return checked

    async def _metrics(self, request: Request) -> Response:
        runs = self._catalog.current()
        for run in runs.values():
            await run.catch_up()
        text = metrics.exposition({name: (r.state, r.log.digest) for name, r in runs.items()})
        return Response(text, headers=HEADERS, media_type=metrics.MEDIA_TYPE)

    async def _current_queue(self) -> dict[str, Any] | None:
        self._catalog.forget_queue()
        return await asyncio.to_thread(self._catalog.queue)

    async def _named_run(self, request: Request) -> tuple[str, WatchedRun, Job | None]:
        name = request.query_params.get("run", "")
        if (run := self._catalog.watch([name]).get(name)) is None:
            text = f"This dashboard has no run named {name!r:.80}. Pass a name with ?run=NAME."
            raise HTTPException(404, text, HEADERS)
        await run.catch_up()
        return name, run, jobs_by_run(await self._current_queue()).get(name)

    async def _run(self, request: Request) -> Response:
        name, run, job = await self._named_run(request)
        body = orjson.dumps(_changes({}, run.sections(name, job)))
        return Response(body, headers=HEADERS, media_type="application/json")

    async def _ask(self, wanted: RunRequest, request: Request) -> Response:
        name, run, job = await self._named_run(request)
        start = str(run.log.digest.latest.get("run", {}).get("time_s", ""))
        if request.query_params.get("start", start) != start:
            text = f"{name} has been started again since then. Check it, and try again."
            raise HTTPException(409, text, HEADERS)
        _check_offered(wanted, run.actions(name, job), name, run.state)
        if wanted == "stop" and job and not job["ended_s"]:
            return await self._change_job(job["id"], wanted)
        folder = run.log.folder
        user = find_user(folder)
        try:
            send_request(folder, wanted)
        except CoterieError as error:
            raise HTTPException(403, str(error), HEADERS) from None
        if wanted == "stop" and user is not None:  # A script that runs alone needs a signal.
            threading.Thread(target=await_stop, args=(folder, user), daemon=True).start()
        return Response(status_code=202)

    async def _job(self, request: Request) -> Response:
        job_id = request.path_params["id"]
        wanted = request.path_params["action"]
        queue = await self._current_queue() or {"jobs": []}
        for job in queue["jobs"]:
            if job["id"] == job_id:
                _check_offered(wanted, job["actions"], job["name"], job["state"])
                return await self._change_job(job_id, wanted)
        text = f"This dashboard shows no job {job_id}. List the jobs with: coterie queue --all"
        raise HTTPException(404, queue.get("error", text), HEADERS)

    async def _change_job(self, job_id: int, action: str) -> Response:
        assert self._catalog.pool is not None
        try:
            await asyncio.to_thread(self._catalog.pool.change, job_id, action)
        except CoterieError as error:
            raise HTTPException(409, str(error), HEADERS) from None
        self._catalog.forget_queue()
        return Response(status_code=202)

    async def _stream(self, request: Request) -> Response:
        updates = self._updates(request.query_params.getlist("run"))
        return StreamingResponse(updates, headers=HEADERS, media_type="text/event-stream")

    async def _updates(self, names: Sequence[str]) -> AsyncIterator[bytes]:
        """Yield server-sent events with all sections first, and then with those that changed."""
        sent: dict[str, dict[str, bytes]] = {}
        is_last = False
        table = queue = None
        while not is_last:
            is_last = self.closing.is_set()
            old_queue, queue = queue, await asyncio.to_thread(self._catalog.queue)
            runs = self._catalog.watch(names) or self._catalog.watch(self._catalog.first_names())
            names = list(runs)
            limit_s = UPDATE_S if sent else FIRST_READ_S
            are_read = [await run.catch_up(limit_s / len(runs)) for run in runs.values()]
            jobs = jobs_by_run(queue)
            before, sent = (
                sent,
                {name: r.sections(name, jobs.get(name)) for name, r in runs.items()},
            )
            old_table, table = table, await asyncio.to_thread(self._catalog.table)
            update = {
                "runs": list(self._catalog.folders()),
                "shown": [(name, _changes(before.get(name, {}), sent[name])) for name in names],
                "table": None if table == old_table else table,
                "differences": differences([*runs.values()]),
                "is_last": is_last,
                **({} if queue == old_queue else {"queue": queue}),
            }
            yield b"data: %b\n\n" % orjson.dumps(update)
            with suppress(TimeoutError):
                await asyncio.wait_for(self.closing.wait(), UPDATE_S if all(are_read) else 0)


def _check_offered(wanted: str, actions: Sequence[Action], name: str, state: str) -> None:
    if wanted not in (each.name for each in actions):
        text = f"{name} does not offer {wanted!r:.80} now. Its state is: {state}."
        raise HTTPException(409, text, HEADERS)


def _changes(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> dict[str, orjson.Fragment]:
    """Return the sections that changed, with null for those that were removed."""
    parts = dict.fromkeys(old, b"null") | dict(new)
    return {name: orjson.Fragment(part) for name, part in parts.items() if part != old.get(name)}


def _file(path: Path) -> Response:
    media_type = MEDIA_TYPES.get(path.suffix, "text/plain")
    return Response(path.read_bytes(), headers=HEADERS, media_type=media_type)


@contextmanager
def running(
    dashboard: Dashboard,
    listener: socket.socket,
    certificate: Path | None = None,
    key: Path | None = None,
) -> Iterator[None]:
    """Serve on a listening socket until the context exits."""
    config = uvicorn.Config(
        dashboard.app,
        lifespan="off",
        ws="none",
        log_config=None,
        access_log=False,
        server_header=False,
        timeout_graceful_shutdown=CLOSE_TIMEOUT_S,
        ssl_certfile=certificate,
        ssl_keyfile=key,
    )
    server = uvicorn.Server(config)
    loop = asyncio.new_event_loop()

    def serve() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner, closing(listener):
            runner.run(server.serve([listener]))

    thread = threading.Thread(target=serve, name="dashboard", daemon=True)
    thread.start()
    try:
        yield
    finally:
        if not loop.is_closed():
            loop.call_soon_threadsafe(dashboard.closing.set)
        server.should_exit = True
        thread.join()
