"""The errors with which every command refuses a pretrained model."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from coterie.data.pretrained.hub.failures import classify
from coterie.errors import CoterieError, JobError, quoted

Mismatch = tuple[str, Sequence[int], Sequence[int]]  # a name, its stored shape and the expected one


@contextmanager
def pretrained_errors(source: str | Path) -> Iterator[None]:
    """Turn a failure to load the model `source` into a JobError that names the remedy."""
    from safetensors import SafetensorError

    try:
        yield
    except CoterieError:
        raise
    except Exception as error:
        if failure := classify(error):
            raise failure.error(f"The model {source}") from error
        if isinstance(error, OSError | ValueError | ImportError | SafetensorError):
            raise JobError(f"The model {source} {_problem(error)}") from error
        raise


def _problem(error: BaseException) -> str:
    if "trust_remote_code" in str(error):
        return (
            "needs to run its own Python code. If you have read that code and trust it, allow it "
            "with `coterie finetune --trust-remote-code`. Other commands can then use that run."
        )
    if "kind of AutoModel: AutoModelForCausalLM" in str(error):
        return "is not a causal language model. Choose a model that generates text."
    if "preprocessor_config.json" in str(error):
        return "has no usable image processor. Save one there with save_pretrained."
    if "model.safetensors" in str(error):
        return (
            "has no weights in safetensors format, and pickled weights are not loaded. Convert "
            "them with save_pretrained."
        )
    if isinstance(error, ImportError) and "requires the timm library" in str(error):
        return "needs the package timm. Install the extra `detection`, or choose another model."
    if isinstance(error, ImportError):
        return f"needs another package ({quoted(error):.400}). Install it, or choose another model."
    return (
        f"cannot be loaded ({quoted(error):.400}). Pass a name on the Hugging Face Hub, or a "
        "folder written by save_pretrained."
    )


def check_weights(
    source: str | Path, missing: Collection[str] = (), mismatched: Collection[Mismatch] = ()
) -> None:
    """Raise JobError if any weight of a model would not come from its files."""
    if missing:
        others = f" and {len(missing) - 1} more" if len(missing) > 1 else ""
        raise JobError(
            f"The model {source} is incomplete, because it has no weights for {min(missing)}"
            f"{others}. Download or save it again, check `architectures` in its config.json, or "
            "choose a model that was trained for this task."
        )
    if mismatched:
        name, stored, expected = min(mismatched)
        raise contradiction(
            source, f"{name} has the shape {tuple(stored)} instead of {tuple(expected)}"
        )


def contradiction(source: str | Path, reason: str) -> JobError:
    """Return the error for weights that do not fit their model's configuration."""
    return JobError(
        f"The weights of {source} do not match its configuration, because {reason}. Correct its "
        "config.json, or save the model again."
    )


def adapter_mismatch(folder: Path, reason: str) -> JobError:
    """Return the error for an adapter whose weights would not all take effect."""
    return JobError(
        f"The adapter {folder} does not fit its base model ({reason}). Check "
        "base_model_name_or_path in its adapter_config.json, or save the adapter again."
    )
