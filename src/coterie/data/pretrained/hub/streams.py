"""Streams a part of a file on the Hub, and continues at the same byte after an interruption."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from http import HTTPStatus

from coterie.data.pretrained.hub.failures import ShortResponse
from coterie.data.pretrained.hub.retries import PATIENCE_S, Patience, session, timeouts_s

MAX_REQUEST_BYTES = 8 << 30  # The Hub's servers refuse responses of more than 50 GB.
MAX_REFUSALS = 3  # The CDN refuses an expired link, and each attempt gets a new one.


class NoRanges(Exception):
    """The server has sent something other than the requested range."""


def stream(
    url: str, span: range, what: str, patience_s: float = PATIENCE_S, is_end: bool = False
) -> Generator[bytes]:
    """Yield the bytes at these positions.

    Raises:
        NoRanges: If the server ignores ranges, unless `is_end` says that the span ends with the
            file. In that case, the bytes before it are skipped.
    """
    patience = Patience(what, patience_s, MAX_REFUSALS)
    while span:
        try:
            for chunk in _request(url, span, is_end):
                span = span[len(chunk) :]
                yield chunk
                patience.renew()
        except Exception as error:
            patience.wait_or_raise(error)


def _request(url: str, span: range, is_end: bool) -> Iterator[bytes]:
    from huggingface_hub import utils

    part = span[:MAX_REQUEST_BYTES]
    text = f"{part.start}-{part.stop - 1}"
    headers = utils.build_hf_headers() | {"Range": f"bytes={text}", "Accept-Encoding": "identity"}
    options = {"follow_redirects": True, "extensions": {"timeout": timeouts_s()}}
    with session().stream("GET", url, headers=headers, **options) as response:
        utils.hf_raise_for_status(response)
        is_range = response.headers.get("Content-Range", "").startswith(f"bytes {text}/")
        if response.status_code == HTTPStatus.PARTIAL_CONTENT and is_range:
            position = part.start
        elif is_end and response.headers.get("Content-Length") == str(span.stop):
            position = 0
            part = span
        else:
            raise NoRanges
        for chunk in response.iter_bytes():
            if wanted := chunk[max(0, part.start - position) : max(0, part.stop - position)]:
                yield wanted
            position += len(chunk)
    if position < part.stop:
        raise ShortResponse("the response ended early")
