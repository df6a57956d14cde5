"""A machine that has joined answers with the newest model that it was sent."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from coterie.serving.http.app import Limits
from coterie.serving.replicas.joined import JoinedReplica
from coterie.serving.replicas.model_files import ModelFiles
from coterie.serving.replicas.wire import Request, response_from_frames
from tests.support.asgi import SumModel


def test_a_newer_model_replaces_the_one_before():
    replica = JoinedReplica(lambda files: replace(SumModel(), version=files.version), Limits())
    described = Request("GET", "/v2/models/sums", [(b"host", b"localhost")])

    async def run():
        for version in ("1", "2"):
            frames = ModelFiles(version, "", {"best.safetensors": b"..."}).frames()
            assert await replica.respond(frames) == [version.encode()]
            answer = response_from_frames(await replica.respond(described.frames()))
            assert f'"versions":["{version}"]'.encode() in answer.body

    asyncio.run(run())
