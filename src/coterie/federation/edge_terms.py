"""The terms that an edge agent has agreed to, stored so that it can start while it is offline."""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel, ValidationError

from coterie.errors import JobError
from coterie.federation.terms import Terms
from coterie.runs.find_run import EVENTS_FILE
from coterie.transport.control.keys import write_secret

TERMS_FILE = "terms.json"


class AgreedTerms(BaseModel, frozen=True):
    """The federation that an edge agent has joined, its guest name, and the terms."""

    run_id: str
    name: str
    terms: Terms

    @classmethod
    def read(cls, folder: Path, run_id: str) -> AgreedTerms | None:
        """Return the terms in a folder, or None if the folder is new.

        Raises JobError if the folder belongs to another run or federation.
        """
        try:
            agreed = cls.model_validate_json((folder / TERMS_FILE).read_bytes())
        except FileNotFoundError:
            if any((folder / name).exists() for name in (EVENTS_FILE, "job.yaml", "checkpoints")):
                raise _refusal(folder, "it holds another run or job") from None
            return None
        except OSError as error:
            raise _refusal(folder, error.strerror) from None
        except ValidationError:
            raise _refusal(folder, f"its {TERMS_FILE} is damaged") from None
        if agreed.run_id != run_id:
            raise _refusal(folder, "it belongs to a federation with other keys")
        return agreed

    def write(self, folder: Path) -> None:
        """Store the terms, or raise JobError if the guest, model or algorithm has changed."""
        if (earlier := self.read(folder, self.run_id)) and earlier._subject() != self._subject():
            raise _refusal(folder, "it belongs to another guest, model or algorithm")
        try:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            if earlier != self:
                write_secret(folder / TERMS_FILE, self.model_dump_json())
        except OSError as error:
            raise _refusal(folder, error.strerror) from None

    def _subject(self) -> tuple[str, str, str]:
        return self.name, self.terms.layout, self.terms.job["federation"]["algorithm"]


def _refusal(folder: Path, reason: str | None) -> JobError:
    return JobError(
        f"Cannot use {folder} for this edge agent: {reason}. Name another folder with --edge."
    )
