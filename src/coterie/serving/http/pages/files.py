"""Serves the files of the pages, under a policy that blocks anything external."""

from __future__ import annotations

from functools import cache
from importlib.resources import files
from pathlib import PurePosixPath

from coterie.serving.http.response import Response

STATIC = files("coterie.serving.http.pages") / "static"
CONTENT_TYPES = {".html": b"text/html", ".css": b"text/css", ".js": b"text/javascript"}
# The names of the scripts and style sheets, by their paths on the server.
ASSETS = {
    "/page/markdown-it.js": "markdown-it/markdown-it.umd.min.js",
    **{f"/page/{f.name}": f.name for f in STATIC.iterdir() if f.name.endswith((".css", ".js"))},
}
# Markdown aligns the columns of a table with style attributes.
POLICY = (
    b"default-src 'none'; script-src 'self'; style-src 'self'; style-src-attr 'unsafe-inline'; "
    b"img-src blob: data:; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    b"frame-ancestors 'none'"
)
HEADERS = (
    (b"content-security-policy", POLICY),
    (b"referrer-policy", b"no-referrer"),
    (b"x-content-type-options", b"nosniff"),
)


@cache
def file_response(name: str) -> Response:
    """Return a page, a script or a style sheet."""
    content_type = CONTENT_TYPES[PurePosixPath(name).suffix] + b"; charset=utf-8"
    return Response(STATIC.joinpath(name).read_bytes(), content_type, HEADERS)
