"""A process can end even if ZeroMQ never finishes terminating a context."""

import zmq

from coterie.cluster.transport.connection import shutdown


def test_a_context_that_cannot_terminate_does_not_block(monkeypatch):
    monkeypatch.setattr(shutdown, "MAX_WAIT_S", 0.01)
    context = zmq.Context()
    with context.socket(zmq.PAIR):
        shutdown.terminate(context)
        assert not context.closed


def test_an_ordinary_context_is_closed():
    context = zmq.Context()
    context.socket(zmq.PAIR).close()
    shutdown.terminate(context)
    assert context.closed
