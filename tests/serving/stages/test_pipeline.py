"""A server's handle on a machine."""

from __future__ import annotations

import asyncio

import pytest

from coterie.stages.pool import RemoteAgent
from coterie.transport.data.calls import CallLost


def test_the_successor_of_a_lost_machine_is_not_asked_in_its_place():
    with pytest.raises(CallLost):
        asyncio.run(RemoteAgent("pi", pytest.fail, is_lost=True).call("predict.run"))
