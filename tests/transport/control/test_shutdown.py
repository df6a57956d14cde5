"""A process can end even if ZeroMQ never finishes terminating a context."""

import zmq

from coterie.transport.control import shutdown


def test_a_context_that_cannot_terminate_does_not_block(monkeypatch):
    monkeypatch.setattr(shutdown, "MAX_WAIT_S", 0.01)
    context = shutdown.AsyncContext()
    with zmq.Context.shadow(context.underlying).socket(zmq.PAIR):  # `destroy` cannot close it.
        context.destroy()
        assert not context.closed


def test_an_ordinary_context_is_closed():
    context = shutdown.AsyncContext()
    socket = context.socket(zmq.PAIR)
    context.destroy()
    assert (socket.closed, context.closed) == (True, True)
