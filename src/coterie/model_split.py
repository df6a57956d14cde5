"""Plain descriptions of a model's size and of its shards, which planners and agents share."""

from __future__ import annotations

from dataclasses import dataclass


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


@dataclass(frozen=True)
class ModelSize:
    """What is known about a model before its weights are read."""

    blocks: tuple[PartSize, ...]
    ends: PartSize
    hidden_size: int
    vocabulary_size: int
    stored_bits: int  # per value in the model's files

    @property
    def params(self) -> int:
        """The number of parameters, with tied ones counted once."""
        return sum(part.params for part in (*self.blocks, self.ends))

    @property
    def whole(self) -> Shard:
        """The shard that holds the whole model."""
        return Shard(0, len(self.blocks), has_ends=True)

    def parts(self, shard: Shard) -> tuple[PartSize, ...]:
        """Return the sizes of a shard's blocks and ends."""
        blocks = self.blocks[shard.start : shard.stop]
        return (*blocks, self.ends) if shard.has_ends else blocks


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


@dataclass(frozen=True)
class Generation:
    """The work of a server. Each stage must be able to cache `context_tokens`."""

    context_tokens: int
    batch_tokens: int = 256
    bits: int | None = None


@dataclass(frozen=True)
class PlannedStage:
    """A shard on an agent, with its predicted peak memory."""

    agent: str
    shard: Shard
    bits: int  # of frozen weights
    recomputes: bool
    peak_bytes: int


@dataclass(frozen=True)
class SplitPlan:
    """One or more pipelines, each of which holds the whole model. All have the same shards."""

    pipelines: tuple[tuple[PlannedStage, ...], ...]
    shares: tuple[float, ...]  # of the work, by pipeline
    tokens_per_s: float
    reasons: tuple[str, ...] = ()
    micro_tokens: int = 0  # in a training micro-batch, unless one example is longer
    cache_tokens: int = 0  # that each pipeline of a server can cache
    break_even_bytes_per_s: float = 0.0  # below which a link is the bottleneck
    is_link_bound: bool = False

    @property
    def stages(self) -> tuple[PlannedStage, ...]:
        """The stages of all pipelines."""
        return tuple(stage for pipeline in self.pipelines for stage in pipeline)


def max_in_flight(num_later_stages: int, num_spare: int = 1) -> int:
    """Return how many micro-batches a stage may keep under 1F1B. Spare ones hide transfers."""
    return num_later_stages + 1 + num_spare if num_later_stages else 1
