"""Lowers the limits of a whole model's micro-batches after one has run out of memory."""

from __future__ import annotations

from dataclasses import replace

from coterie.llm.training.packing import MicroBatch
from coterie.llm.training.step_memory import MIN_CHUNK_TOKENS, RowLimits
from coterie.machine.compute.less_memory import SampleTooLarge

RECOMPUTING = (
    "Memory ran out, so the step was repeated. From now on, the backward pass computes activations "
    "again instead of keeping them, which is slower but gives the same result."
)
SMALLER_ROWS = (
    "Memory ran out, so the batch was repeated. From now on, micro-batches have at most {:,} "
    "tokens or one example. The batch size stays the same."
)
SMALLER_CHUNKS = (
    "Memory ran out, so the batch was repeated. From now on, the loss is computed for "
    f"{MIN_CHUNK_TOKENS} tokens at a time, which is slower but gives the same result."
)


class RowLimiter:
    """Holds the limits once they are fixed, and the warnings about each reduction."""

    def __init__(self) -> None:
        self.limits: RowLimits | None = None
        self.warnings: list[str] = []
        self._last: tuple[RowLimits, MicroBatch, bool] | None = None

    def begin(self, limits: RowLimits, row: MicroBatch, keeps_activations: bool) -> None:
        """Note the micro-batch that runs next."""
        self._last = limits, row, keeps_activations

    def reduce(self) -> bool:
        """Lower a limit that the last micro-batch has reached. Return False if none has begun.

        Raises:
            SampleTooLarge: If it was one example that already used the least memory.
        """
        if self._last is None:
            return False
        (limits, row, keeps_activations), self._last = self._last, None
        num_tokens = len(row.tokens_T)
        if keeps_activations:
            self.limits = replace(limits, max_kept_tokens=num_tokens // 2)
            text = RECOMPUTING
        elif len(row.lengths) > 1:
            num_kept = min(limits.max_kept_tokens, num_tokens // 4)
            self.limits = replace(limits, max_tokens=num_tokens // 2, max_kept_tokens=num_kept)
            text = SMALLER_ROWS.format(num_tokens // 2)
        elif limits.max_chunk_tokens > MIN_CHUNK_TOKENS:
            self.limits = replace(limits, max_chunk_tokens=MIN_CHUNK_TOKENS)
            text = SMALLER_CHUNKS
        else:
            raise SampleTooLarge(
                f"One example of {num_tokens:,} tokens does not fit, even with recomputation. "
                "Lower --max-length or `task.max_length`, quantise frozen weights with --bits 4, "
                "or split the model with --stages."
            )
        self.warnings.append(text)
        return True
