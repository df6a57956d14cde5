"""Calls over real connections, in one event loop."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from coterie.cluster.transport.control.admission import Admission
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.data import calls
from coterie.cluster.transport.data.calls import CallAnswerer, CallLost, CallServer
from coterie.errors import JoinError

KEY = CoordinatorKeys.make().join_key
TIMEOUT_S = 30


class Caller:
    """A server, and who is there."""

    def __init__(self):
        self.present, self.changed = {}, asyncio.Event()
        self.admission = Admission(frozenset([KEY.agent_public]), own_names=frozenset(["own"]))
        self.server = CallServer(
            self.admission,
            lambda name, about: self.change(name, bytes(about[0])),
            lambda name: self.change(name, None),
        )

    def change(self, name, about):
        self.present[name] = about
        self.changed.set()

    async def until(self, name, about):
        while self.present.get(name) != about:
            self.changed.clear()
            await self.changed.wait()


def with_caller(play):
    async def run():
        async with asyncio.timeout(TIMEOUT_S):
            caller = Caller()
            try:
                await play(caller)
            finally:
                await caller.server.close()

    asyncio.run(run())


@asynccontextmanager
async def answering(caller, name, answer, key=KEY, about=b"new"):
    task = asyncio.create_task(CallAnswerer(caller.server.address, key, name, [about]).run(answer))
    try:
        await caller.until(name, about)
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def reversed_frames(frames):
    return [bytes(frame) for frame in reversed(frames)]


async def never(frames):
    await asyncio.Event().wait()


def test_many_calls_are_answered_out_of_order():
    async def slow_if_even(frames):
        number = int(bytes(frames[0]))
        await asyncio.sleep(0.01 * (number % 2 == 0))
        return [b"%d" % (number**2)]

    async def play(caller):
        async with answering(caller, "ann", slow_if_even):
            calls = [caller.server.call("ann", [b"%d" % number]) for number in range(100)]
            answers = await asyncio.gather(*calls)
        assert [int(bytes(answer[0])) for answer in answers] == [n**2 for n in range(100)]

    with_caller(play)


def test_large_frames_arrive_whole():
    async def play(caller):
        async with answering(caller, "ann", reversed_frames):
            body = bytes(range(256)) * 20_000
            answer = await caller.server.call("ann", [b"head", memoryview(bytearray(body))])
        assert [bytes(frame) for frame in answer] == [body, b"head"]

    with_caller(play)


def test_calls_are_lost_with_who_was_called_and_only_those():
    async def play(caller):
        async with answering(caller, "bob", reversed_frames):
            async with answering(caller, "ann", never):
                calls = [asyncio.create_task(caller.server.call("ann", [b"?"])) for _ in range(3)]
                await caller.server.call("bob", [b"!"])
            for call in calls:
                with pytest.raises(CallLost, match="ann disconnected before it responded") as lost:
                    await call
                assert lost.value.was_sent
            await caller.until("ann", None)
            with pytest.raises(CallLost) as lost:
                await caller.server.call("ann", [b"?"])
            assert not lost.value.was_sent
            assert bytes((await caller.server.call("bob", [b"!"]))[0]) == b"!"

    with_caller(play)


def test_who_comes_back_is_called_again():
    async def play(caller):
        for about in (b"first", b"second"):
            async with answering(caller, "ann", reversed_frames, about=about):
                assert bytes((await caller.server.call("ann", [b"?"]))[0]) == b"?"

    with_caller(play)


def test_a_call_that_fails_is_lost_and_others_are_answered(caplog):
    async def fail_once(frames):
        if bytes(frames[0]) == b"bad":
            raise ValueError("not this")
        return frames

    async def play(caller):
        async with answering(caller, "ann", fail_once):
            with pytest.raises(CallLost):
                await caller.server.call("ann", [b"bad"])
            assert bytes((await caller.server.call("ann", [b"good"]))[0]) == b"good"

    with_caller(play)
    assert "not this" in caplog.text


def test_another_key_is_refused():
    async def play(caller):
        stranger = JoinKey(KEY.server_public, CoordinatorKeys.make().join_key.agent_secret)
        with pytest.raises(JoinError, match="refused this key"):
            await CallAnswerer(caller.server.address, stranger, "eve").run(never)
        assert not caller.present

    with_caller(play)


def test_who_answers_ends_with_the_server():
    async def play(caller):
        async with answering(caller, "ann", reversed_frames) as task:
            await caller.server.close()
            await task

    with_caller(play)


def test_who_answers_gives_up_a_server_that_is_gone(monkeypatch):
    monkeypatch.setattr(calls, "CALLS", replace(calls.CALLS, refused_s=0.1))

    async def play(caller):
        address = caller.server.address
        await caller.server.close()
        with pytest.raises(JoinError, match=r"has ended or was killed"):
            await CallAnswerer(address, KEY, "ann").run(never)

    with_caller(play)


def test_a_call_that_is_cancelled_is_cancelled_where_it_is_answered():
    async def play(caller):
        async def wait(frames):
            begun.set_result(asyncio.current_task())
            await asyncio.Event().wait()

        begun = asyncio.get_running_loop().create_future()
        ann = asyncio.create_task(CallAnswerer(caller.server.address, KEY, "ann", [b"x"]).run(wait))
        await caller.until("ann", b"x")
        calling = asyncio.create_task(caller.server.call("ann", [b"?"]))
        answering = await begun
        calling.cancel()
        await asyncio.wait([answering])
        assert (answering.cancelled(), ann.done()) == (True, False)
        ann.cancel()

    with_caller(play)


def test_an_expired_key_cannot_take_the_calls_of_the_process_that_it_admitted(monkeypatch):
    async def play(caller):
        guest = CoordinatorKeys.make().join_key
        caller.admission.guest_key = guest.agent_public
        async with answering(caller, "ann", reversed_frames, guest):
            caller.admission.guest_until_s = 0.0
            monkeypatch.setattr(calls, "make_identity", lambda name: f"{name}:1:abc")
            await CallAnswerer(caller.server.address, guest, "ann", [b"late"]).run(never)
            assert caller.present == {"ann": b"new"}
            assert bytes((await caller.server.call("ann", [b"a"]))[0]) == b"a"

    with_caller(play)


def test_the_name_of_a_local_process_gets_no_calls_with_another_key():
    async def play(caller):
        await CallAnswerer(caller.server.address, KEY, "own", [b"new"]).run(never)
        assert not caller.present

    with_caller(play)


def test_a_response_for_a_crashed_server_does_not_get_a_process_dismissed():
    async def play(caller):
        answerer = CallAnswerer(caller.server.address, KEY, "ann", [b"new"])
        # It was queued while no server was there, so it precedes the introduction.
        await answerer._dealer.send_multipart([(7).to_bytes(8), *calls.split_frames([b"late"])])
        task = asyncio.create_task(answerer.run(reversed_frames))
        try:
            await caller.until("ann", b"new")
            assert [*map(bytes, await caller.server.call("ann", [b"a", b"b"]))] == [b"b", b"a"]
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    with_caller(play)
