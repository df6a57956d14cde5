"""Reads byte ranges of a model's files on the Hugging Face Hub."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path

from coterie.data.pretrained.model_files import (
    INDEX_FILE,
    SINGLE_FILE,
    cached_file,
    download_file,
    indexed_files,
)
from coterie.data.pretrained.private_models import is_withheld, refuse_withheld
from coterie.errors import JobError, quoted
from coterie.machine.byte_ranges import LocalFile

MAX_TRIES = 3
PROBE_TIMEOUT_S = 3.0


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
                self._request(0, memoryview(bytearray(1)))
                has_responded.set()

        thread = threading.Thread(target=probe, daemon=True)
        thread.start()
        thread.join(PROBE_TIMEOUT_S)
        return has_responded.is_set()

    def read_into(self, start: int, buffer: memoryview) -> None:
        """Fill the buffer with the bytes from `start` on, or raise JobError."""
        refuse_withheld(self.model)
        path = self.cached_path()
        if path is not None or not self._request_with_retries(start, buffer):
            LocalFile.open(path or self.download()).read_into(start, buffer)

    def _request_with_retries(self, start: int, buffer: memoryview) -> bool:
        failure = None
        for _ in range(MAX_TRIES):
            try:
                return self._request(start, buffer)
            except Exception as error:  # The Hub's HTTP library differs between its versions.
                failure = error
        assert failure is not None
        raise JobError(
            f"{self} could not be downloaded ({quoted(failure):.200}). Check your connection, and "
            "that the model has safetensors weights. For a gated or private model, set HF_TOKEN."
        ) from failure

    def _request(self, start: int, buffer: memoryview) -> bool:
        """Request a range, and return False if the server offers only the whole file."""
        from huggingface_hub import constants, hf_hub_url, utils

        span = f"{start}-{start + len(buffer) - 1}"
        wanted = {"Range": f"bytes={span}", "Accept-Encoding": "identity"}
        with utils.http_stream_backoff(
            "GET",
            hf_hub_url(self.model, self.name, revision=self.commit),
            headers=utils.build_hf_headers() | wanted,
            timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
            follow_redirects=True,
            max_retries=1,
        ) as response:
            utils.hf_raise_for_status(response)
            is_range = response.headers.get("Content-Range", "").startswith(f"bytes {span}/")
            if response.status_code != HTTPStatus.PARTIAL_CONTENT or not is_range:
                return False
            for chunk in response.iter_bytes():
                buffer[: len(chunk)] = chunk
                buffer = buffer[len(chunk) :]
        if len(buffer):
            raise ConnectionError("the response ended early")
        return True


def hub_files(model: str, commit: str | None) -> list[HubFile]:
    """Return the safetensors files that hold a model's weights."""
    single = HubFile(model, commit, SINGLE_FILE)
    if single.cached_path() is not None:
        return [single]
    try:
        index = HubFile(model, commit, INDEX_FILE).download()
    except JobError:  # Small models have no index. Other causes recur when the file is read.
        return [single]
    return [HubFile(model, commit, name) for name in indexed_files(index)]
