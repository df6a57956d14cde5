"""Loads the weights of another run into a new model, which may have other classes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from coterie.errors import JobError


def load_start_weights(
    model: nn.Module,
    weights: Mapping[str, Tensor],
    old_classes: Sequence[str] = (),
    new_classes: Sequence[str] = (),
) -> None:
    """Load all weights. The outputs of a class follow its name, and new classes keep their own.

    Without names, a last layer with another number of outputs keeps its initial weights.

    Raises:
        JobError: If the models differ in anything else.

    >>> old, new = nn.Linear(4, 2), nn.Linear(4, 3)
    >>> load_start_weights(new, old.state_dict(), ["cat", "dog"], ["ant", "cat", "dog"])
    >>> new.weight[1:].equal(old.weight)
    True
    """
    own = model.state_dict()
    if names := sorted(own.keys() ^ weights.keys()):
        raise JobError(
            f"Only one of the two models has the weight {names[0]}. Use the model of the run that "
            "you start from."
        )
    resized = [n for n in own if not is_lazy(own[n]) and own[n].shape != weights[n].shape]
    last_layer = next(reversed(own), "").rpartition(".")[0]
    num_added = len(new_classes) - len(old_classes)
    loaded = dict(weights)
    for name in resized:
        old_K, new_K = weights[name], own[name]
        fits = old_K.ndim == new_K.ndim > 0 and old_K.shape[1:] == new_K.shape[1:]
        # A detector has one more output, for the background.
        num_extra = len(old_K) - len(old_classes) if fits else -1
        if old_classes and num_extra in (0, 1) and len(new_K) - len(old_K) == num_added:
            loaded[name] = _by_class(old_K, new_K, old_classes, new_classes)
        elif fits and name.rpartition(".")[0] == last_layer:
            loaded[name] = new_K
        else:
            raise JobError(
                f"The weight {name} has the shape {[*new_K.shape]}, but had {[*old_K.shape]}. Use "
                "the model of the run that you start from."
            )
    moved = (name for name, new in zip(old_classes, new_classes, strict=False) if name != new)
    if not num_added and (name := next((n for n in moved if n in new_classes), "")):
        raise JobError(
            f"The class {name} has another position than in the run that you start from. Keep "
            "the order of `classes`."
        )
    model.load_state_dict(loaded)


def _by_class(
    old_K: Tensor, new_K: Tensor, old_classes: Sequence[str], new_classes: Sequence[str]
) -> Tensor:
    rows_K = new_K.to("cpu", copy=True)
    old_rows = {name: row for row, name in enumerate(old_classes)}
    for row, name in enumerate(new_classes):
        if name in old_rows:
            rows_K[row] = old_K[old_rows[name]]
    rows_K[len(new_classes) :] = old_K[len(old_classes) :]
    return rows_K
