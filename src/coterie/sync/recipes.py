"""Recipes, which are named strategies, and the transforms that expressions may use."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import coterie.former_names as former_names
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
from coterie.sync.transforms import Clip, Discount, DyLU, Even, Every, Only, Prox


def all_reduce() -> Strategy:
    """Average gradients at every step (Li et al. 2020, PyTorch Distributed).

    >>> all_reduce()
    chain(Reduce())
    """
    return chain(Reduce())


def all_reduce_fp16() -> Strategy:
    """Send gradients as 16-bit floats (Micikevicius et al. 2018, Mixed Precision Training).

    >>> all_reduce_fp16()
    chain(Fp16(), Reduce())
    """
    return chain(Fp16(), Reduce())


def all_reduce_int8() -> Strategy:
    """Send gradients in 8 bits with error feedback (Karimireddy et al. 2019).

    >>> all_reduce_int8()
    chain(ErrorFeedback(Int8()), Reduce())
    """
    return chain(ErrorFeedback(Int8()), Reduce())


def power_sgd(rank: int) -> Strategy:
    """Send gradients as matrices of low rank (Vogels et al. 2019, PowerSGD).

    >>> power_sgd(2)
    chain(ErrorFeedback(PowerSGD()), Reduce())
    """
    return chain(ErrorFeedback(PowerSGD(rank)), Reduce())


def parameter_server(quorum: int = 0) -> Strategy:
    """A server averages the gradients of all or the first `quorum` members (Chen et al. 2016).

    >>> parameter_server(3)
    chain(Reduce(transport='server', quorum=3))
    """
    return chain(Reduce(transport="server", quorum=quorum))


def asynchronous(h: int, max_staleness: int = 64) -> Strategy:
    """A server applies updates of `h` local steps on arrival (Xie et al. 2019, FedAsync).

    >>> asynchronous(8)
    chain(DyLU(8), Push(), Discount(), Outer(1.0))
    """
    return chain(DyLU(h), Push(max_staleness=max_staleness), Discount(0.5), Outer(1.0))


def delayed_nesterov(h: int, every: int = 4) -> Strategy:
    """Asynchronous updates, with momentum once in `every` of them (Liu et al. 2024).

    >>> delayed_nesterov(32)
    chain(DyLU(32), Push(), DelayedNesterov(0.7))
    """
    return chain(DyLU(h), Push(), DelayedNesterov(0.7, 0.9, every))


def local_sgd(h: int) -> Strategy:
    """Average parameters every `h` steps (McMahan et al. 2017, FedAvg; Stich 2019, Local SGD).

    >>> local_sgd(8)
    chain(Every(8), Reduce(), Outer(1.0))
    """
    return chain(Every(h), Reduce(), Outer(1.0))


def average(h: int) -> Strategy:
    """Average parameters with equal weights (Wortsman et al. 2022, Model Soups).

    >>> average(100)
    chain(Every(100), Reduce(weighted=False), Outer(1.0))
    """
    return chain(Every(h), Reduce(weighted=False), Outer(1.0))


def average_by_score(h: int) -> Strategy:
    """Average parameters, weighted by the likelihood of each member's last samples.

    >>> average_by_score(100)
    chain(Every(100), Reduce(weighted='score'), Outer(1.0))
    """
    return chain(Every(h), Reduce(weighted="score"), Outer(1.0))


def dylu(h: int) -> Strategy:
    """Slower members take fewer local steps, all of equal size (Liu et al. 2024, DyLU).

    >>> dylu(32)
    chain(DyLU(32), Reduce(), Outer(1.0))
    """
    return chain(DyLU(h), Reduce(), Outer(1.0))


def diloco(h: int) -> Strategy:
    """An outer Nesterov optimizer after `h` local steps (Douillard et al. 2023, DiLoCo).

    >>> diloco(32)
    chain(Every(32), Reduce(), Outer(0.7, 0.9, nesterov=True))
    """
    return chain(Every(h), Reduce(), Outer(0.7, 0.9, nesterov=True))


def diloco_int8(h: int) -> Strategy:
    """DiLoCo with updates in 8 bits and error feedback (after INTELLECT-1, 2024).

    >>> diloco_int8(32).pack
    ErrorFeedback(Int8())
    """
    return chain(Every(h), ErrorFeedback(Int8()), Reduce(), Outer(0.7, 0.9, nesterov=True))


def sparse_loco(h: int) -> Strategy:
    """Send only the largest values, by index and rank (after Sarfi et al. 2025, SparseLoCo).

    >>> sparse_loco(32)
    chain(Every(32), ErrorFeedback(ChunkTopK()), Reduce(), Outer(1.0))
    """
    return chain(Every(h), ErrorFeedback(ChunkTopK()), Reduce(), Outer(1.0))


def streaming_diloco(h: int, fragments: int = 4, overlap: int = 1) -> Strategy:
    """Synchronise fragments in turn, in 4 bits, during local steps (Douillard et al. 2025).

    >>> streaming_diloco(100, 4, 5).local_steps
    Every(100, fragments=4, overlap=5)
    """
    local_steps = Every(h, fragments=fragments, overlap=overlap)
    outer = Outer(0.7, 0.9, nesterov=True)
    return chain(local_steps, ErrorFeedback(E3M0()), Reduce(), outer)


def decoupled_diloco(h: int, fragments: int = 4, quorum: int = 1) -> Strategy:
    """A server merges fragments while members train on (Douillard et al. 2026, Decoupled DiLoCo).

    >>> decoupled_diloco(32, quorum=2).transforms[:3]
    (DyLU(32, fragments=4), ErrorFeedback(E3M0()), Merge(quorum=2))
    """
    outer = Outer(0.7, 0.5, nesterov=True)
    return chain(DyLU(h, fragments=fragments), ErrorFeedback(E3M0()), Merge(quorum=quorum), outer)


def gossip(h: int, graph: str = "exponential") -> Strategy:
    """Average with a few neighbours only (Lian et al. 2017; Ying et al. 2021).

    >>> gossip(4, "ring")
    chain(Every(4), Gossip('ring'), Outer(1.0))
    """
    return chain(Every(h), Gossip(graph), Outer(1.0))


def noloco(h: int) -> Strategy:
    """An outer Nesterov after the mean with one random peer (Kolehmainen et al. 2025, NoLoCo).

    >>> noloco(32)
    chain(Every(32), Pairs(), Outer(0.7, 0.5, nesterov=True))
    """
    return chain(Every(h), Pairs(), Outer(0.7, 0.5, nesterov=True))


def fed_prox(h: int, mu: float = 0.01) -> Strategy:
    """FedAvg with local steps pulled to the global parameters (Li et al. 2020, FedProx).

    >>> fed_prox(8)
    chain(Every(8), Prox(0.01), Reduce(), Outer(1.0))
    """
    return chain(Every(h), Prox(mu), Reduce(), Outer(1.0))


def fed_nova(h: int) -> Strategy:
    """FedAvg with updates normalised by their number of steps (Wang et al. 2020, FedNova).

    >>> fed_nova(8)
    chain(DyLU(8), Even(), Reduce(), Outer(1.0))
    """
    return chain(DyLU(h), Even(), Reduce(), Outer(1.0))


def fed_adam(h: int, lr: float = 0.01) -> Strategy:
    """An outer Adam on averaged updates (Reddi et al. 2021, Adaptive Federated Optimization).

    >>> fed_adam(8)
    chain(Every(8), Reduce(), OuterAdam(0.01))
    """
    return chain(Every(h), Reduce(), OuterAdam(lr))


def fed_yogi(h: int, lr: float = 0.01) -> Strategy:
    """An outer Yogi on averaged updates (Reddi et al. 2021).

    >>> fed_yogi(8)
    chain(Every(8), Reduce(), OuterYogi(0.01))
    """
    return chain(Every(h), Reduce(), OuterYogi(lr))


def trimmed_mean(h: int, trim: int = 1) -> Strategy:
    """Average each value without its `trim` smallest and largest (Yin et al. 2018).

    >>> trimmed_mean(8, 2)
    chain(Every(8), Reduce(TrimmedMean(2)), Outer(1.0))
    """
    return chain(Every(h), Reduce(TrimmedMean(trim)), Outer(1.0))


def median(h: int) -> Strategy:
    """Take the median of each value (Yin et al. 2018).

    >>> median(8)
    chain(Every(8), Reduce(Median()), Outer(1.0))
    """
    return chain(Every(h), Reduce(Median()), Outer(1.0))


def krum(h: int, faulty: int = 1) -> Strategy:
    """Take the one update nearest to the others (Blanchard et al. 2017).

    >>> krum(8, 2)
    chain(Every(8), Reduce(Krum(2)), Outer(1.0))
    """
    return chain(Every(h), Reduce(Krum(faulty)), Outer(1.0))


def multi_krum(h: int, faulty: int = 1) -> Strategy:
    """Average the updates nearest to the others (Blanchard et al. 2017).

    >>> multi_krum(8, 2)
    chain(Every(8), Reduce(MultiKrum(2)), Outer(1.0))
    """
    return chain(Every(h), Reduce(MultiKrum(faulty)), Outer(1.0))


def centred_clip(h: int) -> Strategy:
    """Clip each update's distance from their centre at the median (Karimireddy et al. 2021).

    >>> centred_clip(8)
    chain(Every(8), Reduce(CentredClip()), Outer(1.0))
    """
    return chain(Every(h), Reduce(CentredClip()), Outer(1.0))


def affinity_mean(h: int) -> Strategy:
    """Average updates, weighted by their similarity to the others.

    >>> affinity_mean(8)
    chain(Every(8), Reduce(Kin()), Outer(1.0))
    """
    return chain(Every(h), Reduce(Kin()), Outer(1.0))


def hierarchical(h: int, islands: int | tuple[tuple[str, ...], ...]) -> Strategy:
    """Average gradients within fast-link groups, updates between them (Lin et al. 2020).

    >>> hierarchical(32, 2).worker_grouping
    Islands(2)
    """
    outer = Outer(0.7, 0.9, nesterov=True)
    return chain(Every(h), Islands(islands), ErrorFeedback(Int8()), Reduce(), outer)


def pipeline(h: int, cuts: tuple[str, ...], crew: tuple[str, ...] = ()) -> Strategy:
    """Each member holds one stage of the model; pipelines are replicas (Huang et al. 2019).

    `crew` names members in the order of their stages; others follow by name.

    >>> pipeline(8, ("2",))
    chain(Every(8), Pipeline(('2',)), Reduce(), Outer(1.0))
    >>> pipeline(8, ("2",), ("b", "a"))
    chain(Every(8), Pipeline(('2',), crew=('b', 'a')), Reduce(), Outer(1.0))
    """
    return chain(Every(h), Pipeline(cuts, crew=crew), Reduce(), Outer(1.0))


def dp_fedavg(h: int, norm: float, multiplier: float) -> Strategy:
    """A server adds noise to the mean of clipped updates (McMahan et al. 2018, DP-FedAvg).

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
_BY_NAME = dict(zip(RECIPE_NAMES, _RECIPES, strict=True))
RECIPES: Mapping[str, Callable[..., Strategy]] = {
    **_BY_NAME,
    **{former: _BY_NAME[name] for former, name in former_names.RECIPES.items()},
}
_AGGREGATION_RULES = (Mean, Median, TrimmedMean, Krum, MultiKrum, CentredClip, Kin)
_CODECS = (Fp16, Bf16, Int8, Int4, E3M0, Stochastic, Sign, TopK, ChunkTopK, RandomK, PowerSGD)
_LOCAL_TRANSFORMS = (Every, DyLU, Prox, Islands, Pipeline)
_MAPS = (Clip, Only, Even, Noise, Discount, Outer, OuterAdam, OuterYogi, DelayedNesterov)
_EXCHANGES = (Reduce, Gossip, Pairs, Push, Merge)
TRANSFORMS: Mapping[str, Callable[..., object]] = {
    function.__name__: function
    for function in (
        chain,
        *_LOCAL_TRANSFORMS,
        *_MAPS,
        *_CODECS,
        ErrorFeedback,
        *_EXCHANGES,
        *_AGGREGATION_RULES,
    )
}
