"""Copies a few files over HTTPS, so that a replica of a server needs no volume of its own.

Both sides derive their pinned certificates from a random token, which is never sent.
"""

from __future__ import annotations

import io
import secrets
import shutil
import ssl
import tarfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from coterie.cluster.transport.fetch.files import check_name
from coterie.cluster.transport.pairing.tls import PinnedKeys
from coterie.errors import CoterieError, Unavailable, quoted
from coterie.machine.files.atomic_file import replace_file

CONNECT_TIMEOUT_S = 5.0
SILENCE_S = 120.0  # The sender may first verify a large checkpoint.
END = ".end"  # A tar stream that is cut between two files would otherwise look complete.

Files = Mapping[str, Path | bytes]  # by their relative path


def make_server(
    address: tuple[str, int], token: str, version: Callable[[], str], files: Callable[[], Files]
) -> ThreadingHTTPServer:
    """Return a server that sends the files to clients with the token and another version."""
    keys = PinnedKeys.derive(token.encode(), is_run=True)

    class Server(ThreadingHTTPServer):
        # The handshake runs in the connection's thread, so a silent client blocks no other.
        def finish_request(self, request: Any, client_address: Any) -> None:
            request.settimeout(SILENCE_S)
            with (
                suppress(ssl.SSLError, ConnectionError, TimeoutError),
                keys.secure(request, is_run=True) as secured,
            ):
                super().finish_request(secured, client_address)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            try:
                if (newest := version()) == self.headers.get("If-None-Match"):
                    self.send_error(HTTPStatus.NOT_MODIFIED)
                else:
                    self._send({**files(), END: b""}, newest)
            except (CoterieError, FileNotFoundError) as error:
                self.send_error(HTTPStatus.NOT_FOUND, ascii(quoted(error))[1:-1])

        def _send(self, sent: Files, newest: str) -> None:
            with ExitStack() as stack:
                # Open files stay whole even if the run replaces them during the transfer.
                opened = [
                    io.BytesIO(f) if isinstance(f, bytes) else stack.enter_context(f.open("rb"))
                    for f in sent.values()
                ]
                self.send_response(HTTPStatus.OK)
                self.send_header("ETag", newest)
                self.end_headers()
                archive = stack.enter_context(tarfile.open(fileobj=self.wfile, mode="w|"))
                for member, file in zip(map(tarfile.TarInfo, sent), opened, strict=True):
                    member.size = file.seek(0, io.SEEK_END)
                    file.seek(0)
                    archive.addfile(member, file)

        def log_message(self, format: str, *args: object) -> None:
            return

    return Server(address, Handler)


def update_copy(link: Path, address: tuple[str, int], token: str, version: str) -> str:
    """Point `link` to a new folder if the server has another version, and return that version.

    Raises:
        Unavailable: If the transfer fails. The earlier copy is kept.
    """
    folder = link.with_name(f".copy-{secrets.token_hex(4)}")
    keys = PinnedKeys.derive(token.encode(), is_run=False)
    try:
        with closing(HTTPConnection(*address, timeout=CONNECT_TIMEOUT_S)) as connection:
            connection.connect()
            connection.sock.settimeout(SILENCE_S)
            connection.sock = keys.secure(connection.sock, is_run=False)
            connection.request("GET", "/", headers={"If-None-Match": version})
            with connection.getresponse() as response:
                if response.status == HTTPStatus.NOT_MODIFIED:
                    return version
                if response.status != HTTPStatus.OK:
                    raise Unavailable(response.reason)
                _unpack(response, folder)
        (folder / END).symlink_to(folder.name)
        replace_file(folder / END, link)
        return response.headers["ETag"]
    except ssl.SSLCertVerificationError:
        raise Unavailable("It has another token. Restart the pods with the same Secret.") from None
    except (OSError, HTTPException, tarfile.TarError, ValueError) as error:
        raise Unavailable(quoted(error)) from None
    finally:
        for other in link.parent.glob(".copy-*"):
            if other.resolve() != link.resolve():
                shutil.rmtree(other, ignore_errors=True)


def _unpack(stream: io.BufferedIOBase, folder: Path) -> None:
    with tarfile.open(fileobj=stream, mode="r|") as archive:
        for member in archive:
            if member.name == END:
                return
            path = folder / check_name(member.name)
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("wb") as file:
                shutil.copyfileobj(archive.extractfile(member) or io.BytesIO(), file)
    raise tarfile.ReadError("unexpected end of data")
