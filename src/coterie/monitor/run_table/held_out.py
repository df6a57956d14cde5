"""Decides whether the scores of two runs were measured on the same samples in the same way."""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError, safe_open

from coterie.config.task_specs import TEST_LOSS
from coterie.data.samples.split_record import SPLIT_FILE
from coterie.errors import CoterieError
from coterie.monitor.settings import Settings, read_settings
from coterie.runs.checkpoints.best_weights import read_scoring
from coterie.runs.folder.parent import read_parent

# These are names of the inputs in a run's scoring file.
DATA_INPUTS = {"the test data", "the validation data"}
FILE_INPUT = "the file "
MODEL_INPUTS = (
    *("the setting `model", "the setting `pretrained", "the setting `size`"),
    *("the setting `freeze", "the precision"),
)
LOSS_INPUTS = ("the setting `label_mean`", "the setting `label_std`")


def held_out_key(run: Path, settings: Settings, metric: str) -> str | None:
    """Return a digest that is equal for runs whose values of a metric can be ranked.

    It is None unless Coterie has read the held-out samples itself, because the same script or
    function can return other samples each time.
    """
    inputs = read_scoring(run).get("inputs")
    if not isinstance(inputs, dict) or not DATA_INPUTS & inputs.keys():
        return None
    skipped: tuple[str, ...] = MODEL_INPUTS if metric == TEST_LOSS else MODEL_INPUTS + LOSS_INPUTS
    calls = [key for key in settings if key.startswith("task.") and key.endswith(".call")]
    if calls == ["task.model.call"]:  # Then all of the user's code belongs to the model.
        skipped += (FILE_INPUT,)
    parts = [
        metric,
        {name: digest for name, digest in inputs.items() if not name.startswith(skipped)},
        settings.get("task.split_version"),
        _loss_reference(run, settings) if metric == TEST_LOSS else None,
    ]
    digest = hashlib.sha256(json.dumps(parts, sort_keys=True).encode())
    try:
        # With equal files, the samples still differ if a parent has trained on some of them.
        with suppress(FileNotFoundError), safe_open(run / SPLIT_FILE, framework="np") as file:
            digest.update(file.get_tensor("held").tobytes())
    except OSError, SafetensorError:
        return None
    return digest.hexdigest()


def _loss_reference(run: Path, settings: Settings) -> object:
    """Name the model on which a loss depends: DPO's reference, or the origin of the tokenizer."""
    if any(key.startswith("task.dpo.") for key in settings):
        return settings.get("task.model"), settings.get("task.adapter"), settings.get("start_from")
    key = {"language_model": "task.model", "seq2seq": "task.pretrained"}.get(
        str(settings.get("task.kind"))
    )
    if key is None:
        return None
    seen = {run.resolve()}
    while (parent := read_parent(run)) and (run := Path(parent.folder)) not in seen:
        seen.add(run)
        with suppress(CoterieError, OSError):  # The parent may have been deleted.
            settings = read_settings(run) or settings
    return settings.get(key)
