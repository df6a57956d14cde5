"""Reads byte ranges of a model's files on the Hugging Face Hub."""

from __future__ import annotations

import threading
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.hub.failures import DownloadError
from coterie.data.pretrained.hub.ranges import NoRanges, stream_range
from coterie.data.pretrained.hub.repository import Repository
from coterie.data.pretrained.model_files import (
    INDEX_FILE,
    SINGLE_FILE,
    cached_file,
    download_file,
    indexed_files,
)
from coterie.data.pretrained.private_models import is_withheld, refuse_withheld
from coterie.errors import JobError
from coterie.machine.files.byte_ranges import ByteRange, LocalFile

PROBE_TIMEOUT_S = 3.0
BLOCK_BYTES = 4 << 20


@dataclass(frozen=True)
class HubFile:
    """A file of one commit. It is read from Hugging Face's cache if it is there."""

    model: str
    commit: str | None
    name: str

    def __str__(self) -> str:
        return f"{self.name} of {self.model}"

    def cached_path(self) -> Path | None:
        """Return the path of the whole file in Hugging Face's cache, or None."""
        return None if is_withheld(self.model) else cached_file(self.model, self.commit, self.name)

    def download(self) -> Path:
        """Download the whole file into Hugging Face's cache."""
        return download_file(self.model, self.commit, self.name)

    def is_reachable(self) -> bool:
        """Return whether the Hub soon sends this file. A firewall may silently drop requests."""
        if is_withheld(self.model):
            return False
        has_responded = threading.Event()

        def probe() -> None:
            with suppress(Exception):
                with suppress(NoRanges):
                    list(self._request(range(1), max_retries=0))
                has_responded.set()

        thread = threading.Thread(target=probe, daemon=True)
        thread.start()
        thread.join(PROBE_TIMEOUT_S)
        return has_responded.is_set()

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill the buffer with the bytes from `start` on, or raise JobError."""
        for chunk in self.chunks(range(start, start + len(buffer))):
            buffer[: len(chunk)] = chunk
            buffer = buffer[len(chunk) :]

    def chunks(self, span: range) -> Generator[bytes]:
        """Yield the bytes at these positions, which take one request. Raise JobError on failure."""
        refuse_withheld(self.model)
        if (path := self.cached_path()) is None:
            # A mirror without ranges has to send the whole file.
            with pretrained_errors(self.model), suppress(NoRanges):
                for chunk in self._request(span):
                    span = span[len(chunk) :]
                    yield chunk
                return
        file = LocalFile.open(path or self.download())
        for start in span[::BLOCK_BYTES]:
            yield ByteRange(file, start, min(BLOCK_BYTES, span.stop - start)).read()

    def _request(self, span: range, **backoff: int) -> Generator[bytes]:
        url = Repository(self.model, self.commit).url(self.name)
        return stream_range(url, span, **backoff)


def hub_files(model: str, commit: str | None) -> list[HubFile]:
    """Return the safetensors files that hold a model's weights."""
    single = HubFile(model, commit, SINGLE_FILE)
    if single.cached_path() is not None:
        return [single]
    try:
        index = HubFile(model, commit, INDEX_FILE).download()
    except DownloadError:
        raise
    except JobError:  # Small models have no index. Other causes recur when the file is read.
        return [single]
    return [HubFile(model, commit, name) for name in indexed_files(index)]
