"""Streams a part of a file on the Hub, so that an agent downloads only its own layers.

`HfFileSystem` does not fit. It holds a whole range in memory, or the whole file if a mirror ignores
ranges, and it refuses names without an owner, such as gpt2.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from http import HTTPStatus
from typing import Any

from coterie.data.pretrained.hub.failures import ShortResponse, classify
from coterie.data.pretrained.hub.timeouts import limit_timeouts

MAX_REQUEST_BYTES = 8 << 30  # The Hub's servers refuse responses of more than 50 GB.


class NoRanges(Exception):
    """The server has sent something other than the requested range."""


def stream_range(url: str, span: range, **backoff: Any) -> Generator[bytes]:
    """Yield the bytes at these positions, or raise NoRanges if the server ignores ranges.

    The keyword arguments go to `huggingface_hub.utils.http_stream_backoff`.
    """
    limit_timeouts()
    while span:
        start = span.start
        try:
            for chunk in _request(url, span[:MAX_REQUEST_BYTES], backoff):
                span = span[len(chunk) :]
                yield chunk
        except Exception as error:
            # The library retries only until a response begins. The rest needs a new request.
            if span.start == start or classify(error) is None:
                raise


def _request(url: str, span: range, backoff: dict[str, Any]) -> Iterator[bytes]:
    from huggingface_hub import constants
    from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, http_stream_backoff

    positions = f"{span.start}-{span.stop - 1}"
    headers = build_hf_headers() | {"Range": f"bytes={positions}", "Accept-Encoding": "identity"}
    timeout_s = constants.HF_HUB_DOWNLOAD_TIMEOUT
    with http_stream_backoff("GET", url, headers=headers, timeout=timeout_s, **backoff) as response:
        hf_raise_for_status(response)
        is_range = response.headers.get("Content-Range", "").startswith(f"bytes {positions}/")
        if response.status_code != HTTPStatus.PARTIAL_CONTENT or not is_range:
            raise NoRanges
        missing_bytes = len(span)
        for chunk in response.iter_bytes():
            if wanted := chunk[:missing_bytes]:
                missing_bytes -= len(wanted)
                yield wanted
    if missing_bytes:
        raise ShortResponse("the response ended early")
