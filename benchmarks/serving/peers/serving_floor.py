"""Runs uvicorn with a constant response, which is the least that an ASGI application can cost."""

from __future__ import annotations

import sys
from typing import Any

import uvicorn

ANSWER = bytes(40)
HEADERS = [(b"content-length", b"%d" % len(ANSWER))]


async def app(scope: Any, receive: Any, send: Any) -> None:
    while (await receive()).get("more_body"):
        continue
    await send({"type": "http.response.start", "status": 200, "headers": HEADERS})
    await send({"type": "http.response.body", "body": ANSWER})


if __name__ == "__main__":
    quiet = {"log_level": "error", "access_log": False, "server_header": False}
    uvicorn.run(app, port=int(sys.argv[2]), lifespan="off", proxy_headers=False, **quiet)
