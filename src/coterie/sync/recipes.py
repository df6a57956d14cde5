"""Recipes, which are named strategies, and the transforms that `parse` accepts."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from coterie.sync.aggregation import CentredClip, Kin, Krum, Mean, Median, MultiKrum, TrimmedMean
from coterie.sync.async_server import Merge, Push
from coterie.sync.codecs import (
    E3M0,
    Bf16,
    ChunkTopK,
    ErrorFeedback,
    Fp16,
    Int4,
    Int8,
    PowerSGD,
    RandomK,
    RotatedSign,
    Sign,
    Stochastic,
    TopK,
)
from coterie.sync.exchange import Reduce
from coterie.sync.gossip import Gossip, Pairs
from coterie.sync.groups import Islands, Pipeline
from coterie.sync.outer_optimizers import DelayedNesterov, Outer, OuterAdam, OuterYogi
from coterie.sync.privacy import Noise
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import Clip, Discount, DyLU, Even, Every, Only, Prox, Timed


def all_reduce() -> Strategy:
    """Average gradients at every step, as DistributedDataParallel does (Li et al. 2020).

    Returns:
        The strategy.

    >>> all_reduce()
    chain(Reduce())
    """
    return chain(Reduce())


def all_reduce_fp16() -> Strategy:
    """All-reduce gradients as 16-bit floats, like DDP's FP16 compression hook.

    Returns:
        The strategy.

    >>> all_reduce_fp16()
    chain(Fp16(), Reduce())
    """
    return chain(Fp16(), Reduce())


def all_reduce_int8() -> Strategy:
    """All-reduce gradients in 8 bits with error feedback (Karimireddy et al. 2019).

    Returns:
        The strategy.

    >>> all_reduce_int8()
    chain(ErrorFeedback(Int8()), Reduce())
    """
    return chain(ErrorFeedback(Int8()), Reduce())


def power_sgd(rank: int) -> Strategy:
    """All-reduce low-rank approximations of the gradients with PowerSGD (Vogels et al. 2019).

    Args:
        rank: The rank of the approximation.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> power_sgd(2)
    chain(ErrorFeedback(PowerSGD()), Reduce())
    """
    return chain(ErrorFeedback(PowerSGD(rank)), Reduce())


def parameter_server(quorum: int = 0) -> Strategy:
    """Average gradients on a parameter server, optionally with backup workers (Chen et al. 2016).

    Args:
        quorum: The number of gradients that the server waits for, or 0 for all.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> parameter_server(3)
    chain(Reduce(transport='server', quorum=3))
    """
    return chain(Reduce(transport="server", quorum=quorum))


def asynchronous(h: int, max_staleness: int = 64) -> Strategy:
    """Apply each agent's update on a server as it arrives, as in FedAsync (Xie et al. 2019).

    Args:
        h: The number of local steps of the fastest agent.
        max_staleness: The largest number of updates that an accepted update may lag behind.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> asynchronous(8)
    chain(DyLU(8), Push(), Discount(), Outer(1.0))
    """
    return chain(DyLU(h), Push(max_staleness=max_staleness), Discount(0.5), Outer(1.0))


def delayed_nesterov(h: int, every: int = 4) -> Strategy:
    """Train with asynchronous local SGD and delayed Nesterov momentum (Liu et al. 2024).

    Args:
        h: The number of local steps of the fastest agent.
        every: The number of updates between two changes of the momentum.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> delayed_nesterov(32)
    chain(DyLU(32), Push(), DelayedNesterov(0.7))
    """
    return chain(DyLU(h), Push(), DelayedNesterov(0.7, 0.9, every))


def local_sgd(h: int) -> Strategy:
    """Average the parameters after local steps, as in local SGD and FedAvg (McMahan et al. 2017).

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> local_sgd(8)
    chain(Every(8), Reduce(), Outer(1.0))
    """
    return chain(Every(h), Reduce(), Outer(1.0))


def average(h: int) -> Strategy:
    """Average the parameters with equal weights, as in Model Soups (Wortsman et al. 2022).

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> average(100)
    chain(Every(100), Reduce(weighted=False), Outer(1.0))
    """
    return chain(Every(h), Reduce(weighted=False), Outer(1.0))


def average_by_score(h: int) -> Strategy:
    """Average the parameters, weighted by the likelihood of each agent's latest samples.

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> average_by_score(100)
    chain(Every(100), Reduce(weighted='score'), Outer(1.0))
    """
    return chain(Every(h), Reduce(weighted="score"), Outer(1.0))


def dylu(h: int) -> Strategy:
    """Train with dynamic local updates (DyLU), so slower agents take fewer steps (Liu et al. 2024).

    Args:
        h: The number of local steps of the fastest agent.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> dylu(32)
    chain(DyLU(32), Reduce(), Outer(1.0))
    """
    return chain(DyLU(h), Reduce(), Outer(1.0))


def diloco(h: int) -> Strategy:
    """Train with DiLoCo: local steps and an outer Nesterov optimizer (Douillard et al. 2023).

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> diloco(32)
    chain(Every(32), Reduce(), Outer(0.7, 0.9, nesterov=True))
    """
    return chain(Every(h), Reduce(), Outer(0.7, 0.9, nesterov=True))


def diloco_int8(h: int) -> Strategy:
    """Train with DiLoCo and 8-bit updates with error feedback, similar to INTELLECT-1 (2024).

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> diloco_int8(32).pack
    ErrorFeedback(Int8())
    """
    return chain(Every(h), ErrorFeedback(Int8()), Reduce(), Outer(0.7, 0.9, nesterov=True))


def sparse_loco(h: int) -> Strategy:
    """Send only the largest values of each update, similar to SparseLoCo (Sarfi et al. 2025).

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> sparse_loco(32)
    chain(Every(32), ErrorFeedback(ChunkTopK()), Reduce(), Outer(1.0))
    """
    return chain(Every(h), ErrorFeedback(ChunkTopK()), Reduce(), Outer(1.0))


def streaming_diloco(h: int, fragments: int = 4, overlap: int = 1) -> Strategy:
    """Train with Streaming DiLoCo, which overlaps 4-bit fragment exchanges (Douillard et al. 2025).

    Args:
        h: The number of local steps between synchronisations.
        fragments: The number of parts of the model that are synchronised in turn.
        overlap: The number of steps that agents take while an exchange runs.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> streaming_diloco(100, 4, 5).local_steps
    Every(100, fragments=4, overlap=5)
    """
    local_steps = Every(h, fragments=fragments, overlap=overlap)
    outer = Outer(0.7, 0.9, nesterov=True)
    return chain(local_steps, ErrorFeedback(E3M0()), Reduce(), outer)


def decoupled_diloco(h: int, fragments: int = 4, quorum: int = 1) -> Strategy:
    """Train with Decoupled DiLoCo, in which a server merges fragments (Douillard et al. 2026).

    Unlike the published algorithm, this merges late updates on arrival, keeps an agent's newer
    steps when a fragment returns, and uses a momentum of 0.5. The server keeps a copy of the model
    for each agent. If an agent fails, the unsent fragments of up to three of its rounds are lost.

    Args:
        h: The number of local steps of the fastest agent.
        fragments: The number of parts of the model that are synchronised in turn.
        quorum: The number of updates that the server waits for.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> decoupled_diloco(32, quorum=2).transforms[:3]
    (DyLU(32, fragments=4), ErrorFeedback(E3M0()), Merge(quorum=2))
    """
    outer = Outer(0.7, 0.5, nesterov=True)
    return chain(DyLU(h, fragments=fragments), ErrorFeedback(E3M0()), Merge(quorum=quorum), outer)


def gossip(h: int, graph: str = "exponential") -> Strategy:
    """Average with a few neighbours, as in decentralised SGD (Lian et al. 2017; Ying et al. 2021).

    Args:
        h: The number of local steps between synchronisations.
        graph: `"exponential"`, `"ring"` or `"complete"`.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> gossip(4, "ring")
    chain(Every(4), Gossip('ring'), Outer(1.0))
    """
    return chain(Every(h), Gossip(graph), Outer(1.0))


def noloco(h: int) -> Strategy:
    """Train with NoLoCo, which averages with one random peer per round (Kolehmainen et al. 2025).

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> noloco(32)
    chain(Every(32), Pairs(), Outer(0.7, 0.5, nesterov=True))
    """
    return chain(Every(h), Pairs(), Outer(0.7, 0.5, nesterov=True))


def fed_prox(h: int, mu: float = 0.01) -> Strategy:
    """Train with FedProx, which pulls local steps towards the global parameters (Li et al. 2020).

    Args:
        h: The number of local steps between synchronisations.
        mu: The strength of the proximal term.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> fed_prox(8)
    chain(Every(8), Prox(0.01), Reduce(), Outer(1.0))
    """
    return chain(Every(h), Prox(mu), Reduce(), Outer(1.0))


def fed_nova(h: int) -> Strategy:
    """Train with FedNova, which normalises updates by their number of steps (Wang et al. 2020).

    Args:
        h: The number of local steps of the fastest agent.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> fed_nova(8)
    chain(DyLU(8), Even(), Reduce(), Outer(1.0))
    """
    return chain(DyLU(h), Even(), Reduce(), Outer(1.0))


def fed_adam(h: int, lr: float = 0.01) -> Strategy:
    """Train with FedAdam, which applies Adam to the averaged updates (Reddi et al. 2021).

    Args:
        h: The number of local steps between synchronisations.
        lr: The outer learning rate.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> fed_adam(8)
    chain(Every(8), Reduce(), OuterAdam(0.01))
    """
    return chain(Every(h), Reduce(), OuterAdam(lr))


def fed_yogi(h: int, lr: float = 0.01) -> Strategy:
    """Train with FedYogi, which applies Yogi to the averaged updates (Reddi et al. 2021).

    Args:
        h: The number of local steps between synchronisations.
        lr: The outer learning rate.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> fed_yogi(8)
    chain(Every(8), Reduce(), OuterYogi(0.01))
    """
    return chain(Every(h), Reduce(), OuterYogi(lr))


def trimmed_mean(h: int, trim: int = 1) -> Strategy:
    """Combine updates with the coordinate-wise trimmed mean (Yin et al. 2018).

    Args:
        h: The number of local steps between synchronisations.
        trim: The number of smallest and of largest values to drop in each coordinate.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> trimmed_mean(8, 2)
    chain(Every(8), Reduce(TrimmedMean(2)), Outer(1.0))
    """
    return chain(Every(h), Reduce(TrimmedMean(trim)), Outer(1.0))


def median(h: int) -> Strategy:
    """Combine updates with the coordinate-wise median (Yin et al. 2018).

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> median(8)
    chain(Every(8), Reduce(Median()), Outer(1.0))
    """
    return chain(Every(h), Reduce(Median()), Outer(1.0))


def krum(h: int, faulty: int = 1) -> Strategy:
    """Select the update that is closest to the others with Krum (Blanchard et al. 2017).

    Args:
        h: The number of local steps between synchronisations.
        faulty: The number of faulty agents to tolerate.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> krum(8, 2)
    chain(Every(8), Reduce(Krum(2)), Outer(1.0))
    """
    return chain(Every(h), Reduce(Krum(faulty)), Outer(1.0))


def multi_krum(h: int, faulty: int = 1) -> Strategy:
    """Average the updates that are closest to the others with Multi-Krum (Blanchard et al. 2017).

    Args:
        h: The number of local steps between synchronisations.
        faulty: The number of faulty agents to tolerate.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> multi_krum(8, 2)
    chain(Every(8), Reduce(MultiKrum(2)), Outer(1.0))
    """
    return chain(Every(h), Reduce(MultiKrum(faulty)), Outer(1.0))


def centred_clip(h: int) -> Strategy:
    """Combine updates with centred clipping at the median distance (Karimireddy et al. 2021).

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> centred_clip(8)
    chain(Every(8), Reduce(CentredClip()), Outer(1.0))
    """
    return chain(Every(h), Reduce(CentredClip()), Outer(1.0))


def affinity_mean(h: int) -> Strategy:
    """Average the updates, weighting each one by its similarity to the others.

    Args:
        h: The number of local steps between synchronisations.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> affinity_mean(8)
    chain(Every(8), Reduce(Kin()), Outer(1.0))
    """
    return chain(Every(h), Reduce(Kin()), Outer(1.0))


def hierarchical(h: int, islands: int | tuple[tuple[str, ...], ...]) -> Strategy:
    """Train with hierarchical local SGD over groups that have fast links (Lin et al. 2020).

    Args:
        h: The number of local steps between synchronisations.
        islands: The number of groups, or a tuple of agent names for each group.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> hierarchical(32, 2).worker_grouping
    Islands(2)
    """
    outer = Outer(0.7, 0.9, nesterov=True)
    return chain(Every(h), Islands(islands), ErrorFeedback(Int8()), Reduce(), outer)


def pipeline(h: int, cuts: tuple[str, ...], crew: tuple[str, ...] = ()) -> Strategy:
    """Train with pipeline parallelism, as in GPipe (Huang et al. 2019).

    Args:
        h: The number of local steps between synchronisations.
        cuts: The names of the modules at which the second and later stages begin.
        crew: Agent names in the order of their stages. The other agents follow by name.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> pipeline(8, ("2",))
    chain(Every(8), Pipeline(('2',)), Reduce(), Outer(1.0))
    >>> pipeline(8, ("2",), ("b", "a"))
    chain(Every(8), Pipeline(('2',), crew=('b', 'a')), Reduce(), Outer(1.0))
    """
    return chain(Every(h), Pipeline(cuts, crew=crew), Reduce(), Outer(1.0))


def dp_fedavg(h: int, norm: float, multiplier: float) -> Strategy:
    """Train with DP-FedAvg: a server adds noise to the mean of clipped updates (McMahan et al.
    2018).

    Args:
        h: The number of local steps between synchronisations.
        norm: The L2 norm to which each update is clipped.
        multiplier: The noise multiplier.

    Returns:
        The strategy.

    Raises:
        StrategyError: If an argument is out of range.

    >>> dp_fedavg(8, 1.0, 1.1).noise
    Noise(1.1)
    """
    mean = Reduce(weighted=False, transport="server")
    return chain(Every(h), Clip(norm), mean, Noise(multiplier), Outer(1.0))


_RECIPES: tuple[Callable[..., Strategy], ...] = (
    all_reduce,
    all_reduce_fp16,
    all_reduce_int8,
    power_sgd,
    parameter_server,
    asynchronous,
    delayed_nesterov,
    local_sgd,
    average,
    average_by_score,
    dylu,
    diloco,
    diloco_int8,
    sparse_loco,
    streaming_diloco,
    decoupled_diloco,
    gossip,
    noloco,
    fed_prox,
    fed_nova,
    fed_adam,
    fed_yogi,
    trimmed_mean,
    median,
    krum,
    multi_krum,
    centred_clip,
    affinity_mean,
    hierarchical,
    pipeline,
    dp_fedavg,
)
RECIPE_NAMES = tuple(recipe.__name__.replace("_", "-") for recipe in _RECIPES)
RECIPES: Mapping[str, Callable[..., Strategy]] = dict(zip(RECIPE_NAMES, _RECIPES, strict=True))
_AGGREGATION_RULES = (Mean, Median, TrimmedMean, Krum, MultiKrum, CentredClip, Kin)
_DENSE_CODECS = (Fp16, Bf16, Int8, Int4, E3M0, Stochastic, Sign, RotatedSign)
_SPARSE_CODECS = (TopK, ChunkTopK, RandomK, PowerSGD)
_LOCAL_TRANSFORMS = (Every, DyLU, Timed, Prox, Islands, Pipeline)
_MAPS = (Clip, Only, Even, Noise, Discount, Outer, OuterAdam, OuterYogi, DelayedNesterov)
_EXCHANGES = (Reduce, Gossip, Pairs, Push, Merge)
TRANSFORMS: Mapping[str, Callable[..., object]] = {
    function.__name__: function
    for function in (
        chain,
        *_LOCAL_TRANSFORMS,
        *_MAPS,
        *_DENSE_CODECS,
        *_SPARSE_CODECS,
        ErrorFeedback,
        *_EXCHANGES,
        *_AGGREGATION_RULES,
    )
}
