"""Classifies the errors of a download by their types and statuses.

Types are compared by name, because the Hub's HTTP library differs between its versions.
"""

from __future__ import annotations

import errno
import re
from dataclasses import dataclass
from http import HTTPStatus
from ssl import SSLCertVerificationError
from typing import Any

from coterie.errors import JobError, quoted
from coterie.runs.log.event_text import printable

MIRROR = "set HF_ENDPOINT to a mirror of the Hub"
FAILED = "could not be downloaded, because"
_TEMPORARY_STATUSES = {402, 408, 425, 429, *range(500, 600)} - {501, 505}
_NO_ROUTE_STATUSES = {404, 405, 501}
_EXPLAINED_STATUSES = {HTTPStatus.PAYMENT_REQUIRED, HTTPStatus.FORBIDDEN}
_LISTING_PATH = re.compile("(?!.*/resolve/).*/api/(models|datasets)/")
_UNCONNECTED = {"ConnectError", "ConnectTimeout", "ProxyError"}
_INTERRUPTED = {"TimeoutException", "NetworkError", "RemoteProtocolError", "ShortResponse"}
_PERMANENT = {
    "GatedRepoError": "is gated. Accept its terms on its page on the Hugging Face Hub, and set "
    "HF_TOKEN to an access token of your account.",
    "RevisionNotFoundError": "does not have this revision. Check `revision` in the job, or the "
    "part after the @.",
    "RepositoryNotFoundError": "is neither a folder nor a repository on the Hugging Face Hub. "
    "Check its name. If it is private, set HF_TOKEN to an access token.",
    "DisabledRepoError": "has been disabled on the Hugging Face Hub. Choose another one.",
    "HFValidationError": "is neither a folder nor a valid name on the Hugging Face Hub. Check the "
    "path.",
    "OfflineModeIsEnabled": f"{FAILED} HF_HUB_OFFLINE is set, and it is not in the cache. Check "
    "its name, or unset that variable.",
    "FileMetadataError": f"{FAILED} the response did not come from the Hub. Log in to your network "
    f"if it asks for that, check your proxy, or {MIRROR}.",
    "UnsupportedProtocol": f"{FAILED} the Hub's address is not valid. HF_ENDPOINT must begin with "
    "https:// or http://.",
}


class DownloadError(JobError):
    """A download has failed because of the network, the server or the disk, not its name."""


class DamagedFile(DownloadError):
    """A file differs from the size or the checksum that the server has announced."""

    @classmethod
    def named(cls, what: str) -> DamagedFile:
        """Return the error for the user."""
        return cls(
            f"The file {what} has arrived damaged, and was deleted. Run the command again. If that "
            "does not help, log in to your network if it asks for that, check your proxy, or set "
            "HF_ENDPOINT to another mirror of the Hub."
        )


class ShortResponse(Exception):
    """A response has ended before its last byte."""


@dataclass(frozen=True)
class Failure:
    """Why a download has failed."""

    problem: str  # It follows the name of what was wanted, and ends with the remedy.
    is_temporary: bool = False  # whether the same request may succeed later

    def error(self, subject: str) -> JobError:
        """Return the error for the user."""
        kind = DownloadError if self.is_temporary else JobError
        return kind(f"{subject} {self.problem}")


def classify(error: BaseException | None) -> Failure | None:
    """Return what an error or its causes say about a download, or None if they are unrelated."""
    fallback = None
    while error is not None:
        if failure := _classify_one(error):
            return failure
        if "LocalEntryNotFoundError" in _type_names(error):  # It has no cause in offline mode.
            fallback = Failure(_PERMANENT["OfflineModeIsEnabled"])
        error = error.__cause__
    return fallback


def _classify_one(error: BaseException) -> Failure | None:
    names = _type_names(error)
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return Failure(
            f"{FAILED} the disk is full ({error.strerror}). Free some space, or set HF_HOME to a "
            "folder on another disk.",
            is_temporary=True,
        )
    if known := [name for name in names if name in _PERMANENT]:
        return Failure(_PERMANENT[known[0]] + _explanation(error))
    if "HfHubHTTPError" in names:
        return _of_response(vars(error)["response"], _explanation(error))
    if _UNCONNECTED.intersection(names):
        if _is_untrusted(error):
            return Failure(
                f"{FAILED} the server's certificate is not trusted. If your network inspects "
                f"connections, set SSL_CERT_FILE to its certificate, or {MIRROR}."
            )
        return Failure(
            f"{FAILED} the Hub cannot be reached ({quoted(error):.200}). Check your connection, "
            f"or {MIRROR}.",
            is_temporary=True,
        )
    if _INTERRUPTED.intersection(names):
        return Failure(
            f"{FAILED} the connection keeps failing ({quoted(error):.200}). Run the command "
            f"again, or {MIRROR}.",
            is_temporary=True,
        )
    return None


def _explanation(error: BaseException) -> str:
    """Quote why the server denies access, such as a pending approval or a used-up allowance."""
    response: Any = getattr(error, "response", None)
    if getattr(response, "status_code", None) not in _EXPLAINED_STATUSES:
        return ""
    text = response.headers.get("X-Error-Message") or getattr(error, "server_message", None)
    return f' The server says: "{printable(text):.400}"' if text else ""


def _of_response(response: Any, explanation: str) -> Failure:
    status = response.status_code
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        problem = (
            f"{FAILED} the Hub's rate limit was reached. Try again later, set HF_TOKEN to an "
            f"access token for a higher limit, or {MIRROR}."
        )
    elif status == HTTPStatus.PAYMENT_REQUIRED:
        problem = (
            f"{FAILED} the download limit of your account on the Hub was reached (status 402). "
            "Wait until it is renewed, or raise it in the account's billing settings."
        )
    elif status in _TEMPORARY_STATUSES:
        problem = f"{FAILED} the Hub responds with status {status}. Try again later, or {MIRROR}."
    elif status in _NO_ROUTE_STATUSES and _LISTING_PATH.match(response.url.path):
        problem = (
            f"{FAILED} the server does not list its files (status {status}). If the name is right, "
            "set HF_ENDPOINT to a mirror that has the Hub's API, or use a local copy."
        )
    elif status == HTTPStatus.NOT_FOUND:
        file = response.url.path.rpartition("/")[2]
        problem = f"{FAILED} the Hub does not have {file} (status 404). Check the name."
    else:
        problem = (
            f"{FAILED} the request was refused with status {status}. Check the name, that HF_TOKEN "
            f"is valid and may read it, and your proxy, or {MIRROR}."
        )
    return Failure(problem + explanation, is_temporary=status in _TEMPORARY_STATUSES)


def _is_untrusted(error: BaseException | None) -> bool:
    # The HTTP library hides the cause, which remains as the context.
    while error is not None and not isinstance(error, SSLCertVerificationError):
        error = error.__cause__ or error.__context__
    return error is not None


def _type_names(error: BaseException) -> list[str]:
    return [each.__name__ for each in type(error).__mro__]
