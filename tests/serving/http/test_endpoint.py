"""An address or certificate that cannot be used is refused before a model is opened."""

from __future__ import annotations

import socket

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
