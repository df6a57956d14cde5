"""Answers what-if questions by repeating a prediction for a slightly different cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from coterie.config.cluster import Cluster
from coterie.errors import JobError

MIN_NOTABLE_GAIN = 0.01  # smaller changes are reported as none


@dataclass(frozen=True)
class Variant:
    """Another cluster, or another way to use the described one, and its predicted value."""

    what: str
    value: float | None  # a goodput, a utility or a response time; None if it is impossible
    gain: float | None = None  # change of the value relative to the described cluster
    refused: str = ""  # why it is impossible
    epoch_s: float | None = None  # of a job

    def as_dict(self, value_name: str) -> dict[str, Any]:
        """Return the fields of the JSON output.

        >>> Variant("one more pc", 2.0, 0.5).as_dict("utility")
        {'what': 'one more pc', 'utility': 2.0, 'gain': 0.5, 'refused': ''}
        """
        fields = {"what": self.what, value_name: self.value, "gain": self.gain}
        return {**fields, "refused": self.refused}

    def describe(self, text: Callable[[Variant], str]) -> str:
        """Describe the result, using `text` for a notable change.

        >>> Variant("one more pc", 2.0, 0.001).describe(str)
        'no change'
        >>> Variant("one pc less", None, refused="the batch does not fit.").describe(str)
        'impossible: the batch does not fit'
        """
        if self.value is None or self.gain is None:
            return f"impossible: {self.refused.rstrip('.')}"
        return text(self) if abs(self.gain) >= MIN_NOTABLE_GAIN else "no change"


def evaluate_variants(
    clusters: Iterable[tuple[str, Callable[[], Cluster | None]]],
    evaluate: Callable[[str, Cluster], Variant],
) -> tuple[Variant, ...]:
    """Evaluate other clusters, each given by its description and a function that builds it."""
    variants = []
    for what, build in clusters:
        try:
            cluster = build()
            if cluster is None:
                raise JobError("no machine would be left")
            variants.append(evaluate(what, cluster))
        except JobError as error:
            variants.append(Variant(what, None, refused=str(error)))
    return tuple(variants)
