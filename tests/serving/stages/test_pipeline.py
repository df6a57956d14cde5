"""A server's handle on a machine."""

from __future__ import annotations

import asyncio

import pytest

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.connected import RemoteAgent
from coterie.cluster.workers.wire import Message
from coterie.serving.stages.pipeline import Stages


def test_a_pipeline_with_a_lost_stage_gives_the_others_no_work():
    agents = [RemoteAgent("pc", pytest.fail), RemoteAgent("pi", pytest.fail, is_lost=True)]
    with pytest.raises(CallLost, match="pi"):
        asyncio.run(Stages(agents, None).run(Message()))


def test_the_successor_of_a_lost_machine_is_not_asked_in_its_place():
    with pytest.raises(CallLost):
        asyncio.run(RemoteAgent("pi", pytest.fail, is_lost=True).call("predict.run"))
