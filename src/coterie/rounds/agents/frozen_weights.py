"""Frozen weights, which are not trained and are sent only to a receiver that lacks them."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from torch import Tensor, nn

from coterie.errors import CheckpointError
from coterie.runs.checkpoints.weights_file import Frozen, WeightsFile
from coterie.training.learner import ModelLearner
from coterie.training.serialization import bytes_of

MIN_FROZEN_BYTES = 1 << 20  # smaller frozen weights are always sent


def frozen_weights(learner: ModelLearner) -> dict[str, Tensor]:
    """Return the parameters that are not trained, under all their names, unless they are small."""
    shared = {id(parameter) for parameter in learner.trained.parameters}
    frozen: dict[str, Tensor] = {
        name: value
        for name, value in learner.model.state_dict(keep_vars=True).items()
        if isinstance(value, nn.Parameter) and id(value) not in shared
    }
    return frozen if sum(value.nbytes for value in frozen.values()) >= MIN_FROZEN_BYTES else {}


def describe_frozen(learner: ModelLearner) -> Frozen:
    """Compute the names and the current digest of the frozen weights, which a model may modify."""
    weights = frozen_weights(learner)
    distinct = {id(value): value for value in weights.values()}
    digests = {key: hashlib.sha256(bytes_of(value)).hexdigest() for key, value in distinct.items()}
    lines = sorted(f"{n} {v.dtype} {[*v.shape]} {digests[id(v)]}" for n, v in weights.items())
    digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()
    return Frozen(tuple(weights), digest) if weights else Frozen()


def weights_to_send(
    learner: ModelLearner, weights: Mapping[str, Tensor], held_digest: str
) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return a weights file's tensors and metadata, without frozen weights the receiver has."""
    frozen = describe_frozen(learner)
    held = set(frozen.names if frozen.digest == held_digest else ())
    return {n: value for n, value in weights.items() if n not in held}, frozen.to_metadata()


def with_own_frozen(
    learner: ModelLearner, weights: dict[str, Tensor], file: bytes
) -> dict[str, Tensor]:
    """Complete a file's weights with the learner's own frozen weights, if the file omits them."""
    parsed = WeightsFile.parse(file)
    if parsed is None or parsed.is_whole:
        return weights
    if parsed.frozen.digest != describe_frozen(learner).digest:
        raise CheckpointError(
            "The frozen weights of this agent have changed since it was measured. Restart the "
            "agent."
        )
    return frozen_weights(learner) | weights
