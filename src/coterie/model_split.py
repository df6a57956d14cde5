"""Plain descriptions of a model's size and of its shards, which planners and agents share."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

from coterie.errors import format_size

STATE_BLOCK_VALUES = 256  # that share a scale in an optimizer's state of 8 bits
# What such a state saves for each parameter, in values of float32. It has two moments.
SAVED_STATE_VALUES = 2 * (1 - 1 / 4 - 1 / STATE_BLOCK_VALUES)


@dataclass(frozen=True)
class Shard:
    """The blocks from `start` up to `stop`, which one agent holds.

    The last shard also holds the ends of the model: the embeddings, the final norm and the head.
    Tied weights therefore stay one tensor. That shard may have no blocks, or all of them.
    """

    start: int
    stop: int
    has_ends: bool

    @property
    def blocks(self) -> range:
        """The numbers of the blocks in the whole model."""
        return range(self.start, self.stop)


@dataclass(frozen=True)
class PartSize:
    """The size of one block, or of the ends of a model."""

    params: int
    active_params: int  # those that each token is multiplied with, which excludes unused experts
    largest_params: int  # of one tensor
    adapter_params: int = 0
    saved_values: int = 0  # kept for the backward pass, per token
    cache_values: int = 0  # in the KV cache, per token
    window_values: int = 0  # in the KV cache, for each of the last `window_tokens` tokens
    window_tokens: int = 0
    state_values: int = 0  # of recurrent layers, per sequence
    saved_row_values: int = 0  # kept for the backward pass, per micro-batch
    packed_params: int = 0  # those of `params` that the files hold quantized, and that stay so
    packed_bytes: int = 0
    mixed_values: int = 0  # that autocast keeps besides `saved_values`, in units of 16 bits
    score_heads: int = 0  # of attention without a fused kernel, which scores all pairs of tokens
    bytes_in_8_bits: int = 0  # of all weights after rounding to integers, or 0 if it is not known
    bytes_in_4_bits: int = 0
    compact_params: int = 0  # those whose optimizer state may be stored in 8 bits

    def cached_values(self, context_tokens: int) -> tuple[int, int]:
        """Return the values that are cached per token and per sequence.

        A window counts per token, unless a sequence with `context_tokens` fills it.

        >>> part = PartSize(0, 0, 0, window_values=2, window_tokens=100, state_values=5)
        >>> part.cached_values(50), part.cached_values(500)
        ((2, 5), (0, 205))
        """
        if context_tokens < self.window_tokens:
            return self.cache_values + self.window_values, self.state_values
        return self.cache_values, self.state_values + self.window_values * self.window_tokens


@dataclass(frozen=True)
class ModelSize:
    """What is known about a model before its weights are read."""

    blocks: tuple[PartSize, ...]
    ends: PartSize
    hidden_size: int
    vocabulary_size: int
    stored_bits: int  # per value in the model's files, unless it is quantized
    encoder_params: int = 0  # for images and sounds, which only a whole model loads
    # Pairs of a valid cut and the values per token that cross it. A cut is the number of blocks
    # before it. Without any, the hidden state alone crosses after each block.
    cut_values: tuple[tuple[int, int], ...] = ()
    has_integers: bool = False  # whether the files hold integers that kernels multiply directly

    @property
    def params(self) -> int:
        """The number of parameters outside of encoders, with tied ones counted once."""
        return sum(part.params for part in (*self.blocks, self.ends))

    @property
    def compact_params(self) -> int:
        """The number of parameters whose optimizer state may be stored in 8 bits."""
        return sum(block.compact_params for block in self.blocks)

    @property
    def packed(self) -> tuple[int, int]:
        """The number of parameters that the files hold quantized, and their size in bytes."""
        parts = (*self.blocks, self.ends)
        return sum(each.packed_params for each in parts), sum(each.packed_bytes for each in parts)

    @property
    def file_bytes(self) -> float:
        """The size of all weights in the precision of the files."""
        num_packed, packed_bytes = self.packed
        return (
            self.params + self.encoder_params - num_packed
        ) * self.stored_bits / 8 + packed_bytes

    @property
    def cuts(self) -> dict[int, int]:
        """The valid cuts in ascending order, each with the values per token that cross it."""
        return dict(self.cut_values) or dict.fromkeys(range(len(self.blocks) + 1), self.hidden_size)

    @property
    def groups(self) -> list[range]:
        """The runs of several blocks that share state, and so cannot be cut."""
        return [range(*pair) for pair in pairwise(self.cuts) if pair[1] - pair[0] > 1]

    @property
    def whole(self) -> Shard:
        """The shard that holds the whole model."""
        return Shard(0, len(self.blocks), has_ends=True)

    def parts(self, shard: Shard) -> tuple[PartSize, ...]:
        """Return the sizes of a shard's blocks and ends."""
        blocks = self.blocks[shard.start : shard.stop]
        return (*blocks, self.ends) if shard.has_ends else blocks


@dataclass(frozen=True)
class DirectLink:
    """A working link to another agent, which bypasses the coordinator."""

    peer: str
    latency_s: float  # one way
    bytes_per_s: float


@dataclass(frozen=True)
class StageMachine:
    """The measurements of an agent that can hold a shard."""

    name: str
    memory_bytes: int  # the limit of its process, or of its GPU
    base_bytes: int  # the part of that which it uses without a model
    flops_per_s: float
    read_bytes_per_s: float  # of weights, which limits the speed of decoding
    latency_s: float = 0.0  # one way, to the coordinator
    link_bytes_per_s: float = float("inf")
    gpu_bits: int = 0  # in which its GPU computes by default, or 0 on a CPU
    direct_links: tuple[DirectLink, ...] = field(default=(), hash=False)
    cpu_bits: int = 32  # in which it trains by default without a GPU


@dataclass(frozen=True)
class Training:
    """The work of a training step. `bits` is the precision of frozen weights, if it is fixed."""

    step_tokens: int
    longest_tokens: int  # of one example
    num_examples: int  # in a step
    label_fraction: float = 1.0  # of the tokens
    trains_all: bool = False
    optimizer_values: float = 2.0  # per trained parameter
    bits: int | None = None
    compute_bits: int | None = None  # on a GPU, if the job fixes them
    always_recomputes: bool = False  # This and the next limit follow a lack of memory.
    max_micro_tokens: int | None = None
    is_optimizer_fused: bool = True  # whether it needs no temporary values
    optimizer_bits: int = 32  # of the state of `compact_params`

    @property
    def saved_state_values(self) -> float:
        """The values of float32 that the optimizer saves for each of `compact_params`."""
        return SAVED_STATE_VALUES if self.trains_all and self.optimizer_bits == 8 else 0.0


@dataclass(frozen=True)
class Generation:
    """The work of a server. Each stage must be able to cache `context_tokens`."""

    context_tokens: int
    batch_tokens: int = 256
    bits: int | None = None
    uses_integers: bool = True  # for 8 and 4 bits, instead of the formats of bitsandbytes


@dataclass(frozen=True)
class PlannedStage:
    """A shard on an agent, with its predicted peak memory."""

    agent: str
    shard: Shard
    bits: int  # of frozen weights
    recomputes: bool
    peak_bytes: int
    cache_bytes: int = 0  # the part of that which a server has for its caches
    num_in_flight: int = 1  # the micro-batches whose activations it has room for
    copies_state: bool = False  # whether it has room to copy its trained state for a snapshot


@dataclass(frozen=True)
class SplitPlan:
    """One or more pipelines, each of which holds the whole model. All have the same shards."""

    pipelines: tuple[tuple[PlannedStage, ...], ...]
    shares: tuple[float, ...]  # of the work, by pipeline
    tokens_per_s: float
    reasons: tuple[str, ...] = ()
    micro_tokens: int = 0  # in a training micro-batch, unless one example is longer
    cache_tokens: int = 0  # that each pipeline of a server can cache
    break_even_bytes_per_s: float = 0.0  # below which the coordinator's link is the bottleneck
    is_link_bound: bool = False
    direct_pairs: tuple[tuple[str, str], ...] = ()  # neighbours that bypass the coordinator

    @property
    def stages(self) -> tuple[PlannedStage, ...]:
        """The stages of all pipelines."""
        return tuple(stage for pipeline in self.pipelines for stage in pipeline)

    @property
    def shards(self) -> tuple[Shard, ...]:
        """The shards of each pipeline."""
        return tuple(stage.shard for stage in self.pipelines[0])


def describe_compact_state(num_params: int) -> str:
    """Explain the choice of an optimizer that stores the state of so many parameters in 8 bits."""
    saved = format_size(4 * SAVED_STATE_VALUES * num_params, "GB")
    return (
        "So that the model fits into memory, AdamW stores most of its state in 8 bits, which saves "
        f"{saved}."
    )


def max_in_flight(num_later_stages: int, num_spare: int = 1) -> int:
    """Return how many micro-batches a stage may keep under 1F1B. Spare ones hide transfers."""
    return num_later_stages + 1 + num_spare if num_later_stages else 1
