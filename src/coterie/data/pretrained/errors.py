"""The errors with which every command refuses a pretrained model."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coterie.errors import CoterieError, JobError, quoted

_HUB_PROBLEMS = {
    "GatedRepoError": "is gated. Accept its terms on its page on the Hugging Face Hub, and set "
    "HF_TOKEN to an access token of your account.",
    "RevisionNotFoundError": "does not have the requested revision. Check `revision` in the job.",
    "RepositoryNotFoundError": "is neither a folder nor a model on the Hugging Face Hub. Check its "
    "name. For a private model, set HF_TOKEN to an access token.",
    "HFValidationError": "is neither a folder nor a valid name on the Hugging Face Hub. Check the "
    "path.",
    "LocalEntryNotFoundError": "is not in the cache, and could not be downloaded from the Hugging "
    "Face Hub. Check its name and your connection. For a gated or private model, set HF_TOKEN.",
}


@contextmanager
def pretrained_errors(source: str | Path) -> Iterator[None]:
    """Turn a failure to load the model `source` into a JobError that names the remedy."""
    try:
        yield
    except CoterieError:
        raise
    except (OSError, ValueError, ImportError) as error:
        raise JobError(f"The model {source} {_problem(error)}") from error


def _problem(error: BaseException) -> str:
    cause: BaseException | None = error
    while cause is not None:
        if problem := _HUB_PROBLEMS.get(type(cause).__name__):
            return problem
        cause = cause.__cause__
    if "trust_remote_code" in str(error):
        return (
            "needs to run its own Python code. If you have read that code and trust it, allow it "
            "with --trust-remote-code."
        )
    if "kind of AutoModel: AutoModelForCausalLM" in str(error):
        return "is not a causal language model. Choose a model that generates text."
    if "model.safetensors" in str(error):
        return (
            "has no weights in safetensors format, and pickled weights are not loaded. Convert "
            "them with save_pretrained."
        )
    return (
        f"cannot be loaded ({quoted(error):.400}). Pass a name on the Hugging Face Hub, or a "
        "folder written by save_pretrained."
    )
