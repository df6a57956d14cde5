"""The files and variables that the user lets a job take to other machines."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from coterie.config.hidden_secrets import SECRETS_VARIABLE
from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.host.identity import config_folder
from coterie.machine.host.lent_agents import UMASK_VARIABLE
from coterie.runs.folder.written_files import key_of

MIN_SECRET_CHARS = 6  # A shorter value also occurs by chance, and could not be hidden in logs.
POOL_VARIABLES = "pool-variables"


class Consent(BaseModel, frozen=True):
    """The values of `--input`, `--env` and `--secret`."""

    inputs: list[str] = []
    env: list[str] = []
    secrets: list[str] = []
    usual: list[str] = []  # the digests of the variables at the time when it was remembered
    # It is read early, because checking a job imports libraries that set variables.
    environment: dict[str, str] = Field(default_factory=os.environ.copy, exclude=True, repr=False)

    def with_remembered(self) -> Consent:
        """Add what was remembered for the working folder."""
        try:
            earlier = Consent.model_validate_json(_remembered_path().read_bytes())
        except FileNotFoundError:
            return self
        except OSError, ValidationError:
            raise JobError(f"Cannot read {_remembered_path()}. Delete it.") from None
        lists = earlier.model_dump().items()
        return self.model_copy(update={key: [*each, *getattr(self, key)] for key, each in lists})

    def with_usual(self) -> Consent:
        """Declare that no variable was set for this submission only."""
        return self.model_copy(update={"usual": [*digests(self.environment).values()]})

    def remember(self) -> None:
        """Save the options outside the project, so that a cloned repository cannot give consent."""
        _write_private(_remembered_path(), self.with_usual().model_dump_json())

    def variables(self) -> dict[str, str]:
        """Return the variables that may be sent, or raise JobError if an option is invalid."""
        for path in (each for each in self.inputs if not os.path.exists(each)):
            raise JobError(f"The input {path} does not exist. Correct --input.")
        if any("=" in each for each in self.secrets):
            raise JobError("--secret takes only a name. Set that variable in your shell first.")
        values = {}
        for name, has_value, value in (each.partition("=") for each in (*self.env, *self.secrets)):
            if not (name and (has_value or name in os.environ)):
                shown = name if name.isupper() else "A variable"  # It may be a secret's value.
                raise JobError(
                    f"{shown} is not set, but --env or --secret names it. Set it. If an earlier "
                    "`submit --remember` has named it, pass --remember without it."
                )
            values[name] = value if has_value else os.environ[name]
        for name in (each for each in self.secrets if len(values[each]) < MIN_SECRET_CHARS):
            raise JobError(f"{name} is too short to be hidden in logs. Pass it with --env.")
        return values | ({SECRETS_VARIABLE: ",".join(self.secrets)} if self.secrets else {})

    def at_home(self) -> dict[str, str]:
        """Return all variables that the job has on this machine."""
        os.umask(umask := os.umask(0o077))
        return {**self.environment, **self.variables(), UMASK_VARIABLE: str(umask)}

    def unusual_variables(self) -> set[str]:
        """Return the environment variables that seem to be set for this submission only.

        Their values differ from the pool's, and from those at the last `--remember`.
        """
        path = private_folder() / POOL_VARIABLES
        usual = {*self.usual, *(path.read_text("ascii").split() if path.exists() else ())}
        return {name for name, digest in digests(self.environment).items() if digest not in usual}


def private_folder() -> Path:
    """Return the folder for variables, which may be secret and so stay out of the queue."""
    (folder := config_folder() / "private").mkdir(mode=0o700, parents=True, exist_ok=True)
    return folder.absolute()


def digests(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: key_of(f"{name}={value}") for name, value in variables.items()}


def record_pool_variables() -> None:
    _write_private(private_folder() / POOL_VARIABLES, " ".join(digests(os.environ).values()))


def _remembered_path() -> Path:
    return private_folder() / f"consent-{key_of(os.getcwd())}.json"


def _write_private(path: Path, text: str) -> None:
    with atomic_write(path, is_secret=True) as partial:
        partial.write_text(text, "utf-8")
