"""The names of the supported experiment trackers."""

from __future__ import annotations

from difflib import get_close_matches
from typing import Annotated, Literal, get_args

from pydantic import BeforeValidator

from coterie.errors import JobError

TrackerName = Literal["tensorboard", "mlflow", "trackio", "wandb"]  # each is its package's name
TRACKERS: tuple[TrackerName, ...] = get_args(TrackerName)


def tracker_names(found: object) -> list[TrackerName]:
    """Return the distinct trackers in a list or string, or raise JobError for an unknown one.

    >>> tracker_names("MLflow, wandb"), tracker_names(["wandb", "wandb"]), tracker_names(None)
    (['mlflow', 'wandb'], ['wandb'], [])
    """
    given = found if isinstance(found, list | tuple | set) else [found or ""]
    names = " ".join(map(str, given)).replace(",", " ").lower().split()
    for name in names:
        if name not in TRACKERS:
            similar = get_close_matches(name, TRACKERS, n=1)
            advice = f" Did you mean {similar[0]}?" if similar else ""
            raise JobError(
                f"Unknown tracker {name!r}. The trackers are {', '.join(TRACKERS)}." + advice
            )
    return [name for name in TRACKERS if name in names]


TrackerNames = Annotated[list[TrackerName], BeforeValidator(tracker_names)]
