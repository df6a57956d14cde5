"""An address or certificate that cannot be used is refused before a model is opened."""

from __future__ import annotations

import socket
import sys

import pytest

from coterie.errors import JobError
from coterie.serving.http.endpoint import Endpoint


def test_a_port_in_use_is_named():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(JobError, match=f"listen on 127.0.0.1:{port}: Address already in use"):
            Endpoint.open("127.0.0.1", port)


def test_files_that_are_no_certificate_are_named(tmp_path):
    path = tmp_path / "cert.pem"
    with pytest.raises(JobError, match="No such file"):
        Endpoint.open("127.0.0.1", 0, path)
    path.write_text("text")
    with pytest.raises(JobError, match=r"from .*cert.pem: .* Correct --tls-cert"):
        Endpoint.open("127.0.0.1", 0, path)
    with pytest.raises(JobError, match="Add --tls-cert"):
        Endpoint.open("127.0.0.1", 0, None, path)


@pytest.mark.skipif(sys.platform != "linux", reason="other kernels buffer differently")
def test_the_kernel_holds_little_for_a_slow_reader_so_that_its_progress_shows():
    with Endpoint.open("127.0.0.1", 0).sock as listener, socket.socket() as client:
        listener.listen()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect(listener.getsockname())
        with listener.accept()[0] as connection:
            connection.setblocking(False)
            assert connection.send(bytes(1 << 23)) < 1 << 19
