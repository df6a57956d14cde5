"""Keeps the time-outs of `huggingface_hub` within the range that sockets accept."""

from __future__ import annotations

MAX_TIMEOUT_S = 86_400


def limit_timeouts() -> None:
    """Shorten huge time-outs, which users set to mean "never", and which would overflow."""
    from huggingface_hub import constants

    # An argument would not do, because the library prefers the variable to it.
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_TIMEOUT_S)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, MAX_TIMEOUT_S)
