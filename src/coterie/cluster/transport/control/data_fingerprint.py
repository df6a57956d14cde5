"""A summary of a script's training data, by which agents detect that their datasets differ."""

from __future__ import annotations

import math

from pydantic import Field

from coterie.cluster.transport.control.message_base import Count, WireMessage

NUM_PROBED_SAMPLES = 16
MAX_FIELDS = 16  # per sample
TOLERANCE = 1e-3  # machines may round differently when they decode or normalise samples
MIN_DIFFERING_FRACTION = 0.25  # a rare augmentation may go unnoticed and change a few samples


class DataFingerprint(WireMessage):
    """A digest of a dataset's indices, and a number for each field of each probed sample."""

    selection: Count = 0
    fields: dict[str, tuple[float, ...]] = Field(default_factory=dict)

    def difference(self, other: DataFingerprint) -> str:
        """Describe how two datasets differ, or return "" if they seem equal.

        >>> DataFingerprint(fields={"[1]": (0, 1)}).difference(
        ...     DataFingerprint(fields={"[1]": (1, 1)}))
        'sample[1] differs in 1 of 2 samples'
        """
        if self.selection != other.selection:
            return "the subsets have different indices"
        for name in sorted(self.fields.keys() & other.fields.keys()):
            pairs = list(zip(self.fields[name], other.fields[name], strict=False))
            num = sum(not math.isclose(a, b, rel_tol=TOLERANCE, abs_tol=1e-6) for a, b in pairs)
            if num and num >= MIN_DIFFERING_FRACTION * len(pairs):
                return f"sample{name} differs in {num} of {len(pairs)} samples"
        return ""
