"""Two stages exchange outputs over real links on loopback."""

import asyncio
from contextlib import closing

import pytest
import torch

from coterie.cluster.workers.direct_links import DirectLinks
from coterie.cluster.workers.mailbox import Mailbox
from coterie.cluster.workers.wire import Message
from coterie.errors import PeerUnreachable

RUN = "127.0.0.1:7000"  # It only selects the interface, and is never contacted.


def test_an_output_arrives_unchanged_until_its_receiver_is_gone():
    sent = Message({"n": 1}, {"x": torch.randn(300, 300).bfloat16(), "empty": torch.empty(0, 2)})

    async def run(ann, bob):
        mailbox = Mailbox()
        contacts = ann.listen(pytest.fail), bob.listen(mailbox.put)
        with pytest.raises(PeerUnreachable):
            await ann.send("bob", 1, sent.frames())
        ann.connect("bob", contacts[1])
        bob.connect("ann", contacts[0])
        await ann.ping("bob", wait_s=60)
        await ann.send("bob", 2, sent.frames())
        received = Message.from_frames(await mailbox.take(2))
        bob.close()
        with pytest.raises(PeerUnreachable):
            await ann.send("bob", 3, sent.frames())
        return received

    with closing(DirectLinks(RUN)) as ann, closing(DirectLinks(RUN)) as bob:
        received = asyncio.run(run(ann, bob))
    assert received.values == sent.values
    torch.testing.assert_close(received.tensors, sent.tensors)
