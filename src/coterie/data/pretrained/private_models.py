"""Keeps a run from using the private models of a machine that has joined it.

An agent reveals the weights that it trains, so the run must not choose a model that only this
machine can read, whether through its Hub token, its Hub cache or its folders.
"""

from __future__ import annotations

import functools
import importlib.util
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coterie.config.project_files import is_in_project
from coterie.errors import JobError

MODELS_PERMISSION = "private-models"  # No module has this name, so allowing it allows no calls.
SOURCE_VARIABLE = "COTERIE_MODELS_FROM"
WITHHOLDING_VARIABLE = "COTERIE_WITHHOLDS_MODELS"  # by which an agent tells its ranks
HUB_TIMEOUT_S = 3.0

received_folders: set[Path] = set()  # whose contents the run has sent or has too


@contextmanager
def withholding_models() -> Iterator[None]:
    """Withhold private models in this process and its children until the block ends."""
    os.environ[WITHHOLDING_VARIABLE] = "1"
    try:
        yield
    finally:
        os.environ.pop(WITHHOLDING_VARIABLE, None)


def withholds_models() -> bool:
    """Return whether this process works for a run that may not use private models."""
    return WITHHOLDING_VARIABLE in os.environ


def is_withheld(name: str) -> bool:
    """Return whether this machine's token and Hub cache must not be used for a model."""
    has_chosen_hub = os.environ.get(SOURCE_VARIABLE) == "hub"
    return withholds_models() and not has_chosen_hub and _may_be_private(name)


def refuse_withheld(name: str) -> None:
    """Raise JobError if this machine's token and Hub cache must not be used for a model."""
    if is_withheld(name):
        raise refusal(name, "with this machine's Hub token or cache, and it may be private")


def is_withheld_folder(folder: str | Path, root: str | Path = ".") -> bool:
    """Return whether a folder exists, but the run must not choose it."""
    if not withholds_models() or Path(os.path.realpath(folder)) in received_folders:
        return False
    return os.path.isdir(folder) and not is_in_project(root, folder)


def refusal(name: str, how: str = "from a folder outside this machine's project") -> JobError:
    """Return the error for a model that the run does not send and may not use."""
    return JobError(
        f"The run does not send the model {name!r:.160}. It would be loaded {how}. If the run may "
        f"learn its weights, join with --allow {MODELS_PERMISSION}"
    )


@functools.cache
def _may_be_private(name: str) -> bool:
    # Models without an owner in their name, such as gpt2, are public.
    if "/" not in name or importlib.util.find_spec("huggingface_hub") is None:
        return False
    from huggingface_hub import HfApi, constants, get_token

    is_cached = os.path.isdir(Path(constants.HF_HUB_CACHE, f"models--{name.replace('/', '--')}"))
    if not (is_cached or get_token()):
        return False  # This machine can read no more than anyone else.
    try:
        info = HfApi().model_info(name, token=False, timeout=HUB_TIMEOUT_S)
    except Exception:  # The Hub's HTTP library, and so its errors, differ between versions.
        return True
    return bool(info.private or info.gated)
