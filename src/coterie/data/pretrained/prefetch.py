"""Downloads the files of a model before transformers looks for them.

transformers takes a file that it cannot download for one that does not exist. It would then load a
tokenizer without its chat template, or blame the model for having no weights.
"""

from __future__ import annotations

import os
from pathlib import Path

from coterie.data.pretrained.hub.failures import DownloadError
from coterie.data.pretrained.model_files import (
    ADAPTER_FILE,
    ADAPTER_WEIGHTS_FILE,
    COMPANION_FILES,
    CONFIG_FILE,
    INDEX_FILE,
    SINGLE_FILE,
    complete_snapshot,
    indexed_files,
)
from coterie.data.pretrained.received_models import received_model
from coterie.errors import JobError

_SETTINGS = {CONFIG_FILE, ADAPTER_FILE, "generation_config.json"}
_WEIGHTS = {SINGLE_FILE, INDEX_FILE, ADAPTER_WEIGHTS_FILE}


def prefetch(
    source: str | Path, revision: str | None, with_weights: bool = False, may_run_code: bool = False
) -> Path | None:
    """Download the tokenizer and the settings of a model on the Hub, or else its weights.

    Returns:
        The folder with these files, or None if transformers has to find them itself.

    Raises:
        DownloadError: If the network, the server or the disk fails.
    """
    name = str(source)
    if os.path.exists(name) or received_model(name, revision, with_weights, may_run_code):
        return None
    try:
        if not with_weights:
            return complete_snapshot(name, revision, False, _is_for_tokenizer)
        folder = complete_snapshot(name, revision, True, (_SETTINGS | _WEIGHTS).__contains__)
        if (folder / SINGLE_FILE).is_file() or not (folder / INDEX_FILE).is_file():
            return folder
        parts = indexed_files(folder / INDEX_FILE)
        return complete_snapshot(name, folder.name, True, parts.__contains__)
    except DownloadError:
        raise
    except JobError:  # Some mirrors cannot list files. Other causes recur, and are explained then.
        return None


def _is_for_tokenizer(file: str) -> bool:
    return file in _SETTINGS or bool(COMPANION_FILES.fullmatch(file))
