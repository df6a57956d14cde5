"""The interface of a trained model that prediction, export and serving share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from numpy.typing import NDArray

from coterie.data.samples.arrays import TensorSpec

Arrays = Mapping[str, NDArray[Any]]

EMBEDDING = "sentence_embedding"  # the output of a sentence-transformers model
NOTICE = "\0notice"  # an output that says for each row what was cut
CUT_OFF = "was cut off at"  # in the notice about a generated text
RERANKING, SPEECH = "reranking", "speech recognition"
NO_CONTEXT = "--context needs a causal language model that can chat, which {} is not. Remove it."


@dataclass(frozen=True)
class Batching:
    """The result of testing, at load time, whether a model's requests can share batches."""

    obstacle: str = ""  # why requests cannot share a batch; empty if they can
    is_coupled: bool = False  # the model computes across rows, so a batch cannot be divided
    call_s: float = field(default=0.0, compare=False)  # the time that a small batch took
    was_tried: bool = True  # False if the model could not read synthetic samples
    is_unsteady: bool = field(default=False, compare=False)  # It is random or keeps state.


_INDEPENDENT = Batching()


class Context(NamedTuple):
    """The most tokens that a prompt and its response can have, and the model's own limit."""

    tokens: int
    whole_tokens: int

    def describe(self, is_chosen: bool) -> str:
        """Return a sentence for the user, who may have chosen the length.

        >>> Context(2048, 8192).describe(is_chosen=True)
        "The context has 2,048 of the model's 8,192 tokens"
        """
        if self.tokens == self.whole_tokens:
            return f"The context has {self.tokens:,} tokens"
        text = f"The context has {self.tokens:,} of the model's {self.whole_tokens:,} tokens"
        return text if is_chosen else f"{text}, to save memory (set it with --context)"


class ServedModel(Protocol):
    """A trained model together with its preprocessing."""

    @property
    def name(self) -> str:
        """The name under which the model is served, by default that of its run."""

    @property
    def version(self) -> str:
        """The training step of the weights."""

    @property
    def inputs(self) -> tuple[TensorSpec, ...]:
        """The raw inputs that clients send. A single input is called `input`."""

    @property
    def outputs(self) -> tuple[TensorSpec, ...]:
        """The outputs that clients receive."""

    @property
    def class_names(self) -> tuple[str, ...]:
        """The class names for the first output, if there are any."""

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """Compute the outputs for a batch of raw inputs. Calls are never concurrent."""


def batching_of(model: ServedModel) -> Batching:
    """Return how a model can be batched, as `open_model` has determined."""
    return getattr(model, "batching", _INDEPENDENT)


def served_models(model: ServedModel) -> list[ServedModel]:
    """Return a model, followed by the other adapters that are served on its base model."""
    return [model, *getattr(model, "others", ())]


def joined(names: Iterable[str]) -> str:
    """Return the name or the version of a server, given those of its models.

    >>> joined(["support", "sales"])
    'support+sales'
    """
    return "+".join(names)


def is_language_model(model: ServedModel) -> bool:
    """Check whether a model is a `LanguageModel`, without importing torch."""
    return hasattr(model, "start_engine")


def has_steady_cost(model: ServedModel) -> bool:
    """Check whether a model declares that equal shapes take equal time and never block."""
    return bool(getattr(model, "has_steady_cost", False))


def cut_off_warning(num_cut: int, num_responses: int, max_tokens: int | None, option: str) -> str:
    """Return the warning about responses that have reached a limit, which `option` raises."""
    return (
        f"{num_cut} of {num_responses} responses were cut off at {max_tokens} tokens or at the end "
        f"of the context. Allow longer ones with {option}."
    )
