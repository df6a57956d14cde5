"""Describes a training plan in plain words, with the common names of strategies.

Strategies are recognised by their expressions as text, so that reading a log never depends on
the parser.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

MAX_NAMED_AGENTS = 4  # A sentence counts more agents instead of naming them.
ALL_REDUCE = "chain(Reduce())"
# The first pattern that an expression contains gives its name.
_NAMES = {
    r"Pipeline\(": "pipeline parallelism",
    r"Islands\(": "hierarchical DiLoCo",
    r"Merge\(": "Decoupled DiLoCo",
    r"Push\(": "asynchronous SGD",
    r"Pairs\(": "NoLoCo",
    r"Gossip\(": "gossip averaging",
    r"(Every|DyLU)\(.*Noise\(": "DP-FedAvg",
    r"Prox\(": "FedProx",
    r"Even\(": "FedNova",
    r"OuterAdam\(": "FedAdam",
    r"OuterYogi\(": "FedYogi",
    r"fragments=": "Streaming DiLoCo",
    r"(Every|DyLU|Timed)\(.*ChunkTopK\(": "SparseLoCo",
    r"nesterov=True": "DiLoCo",
    r"(Every|DyLU|Timed)\(": "local SGD",
    r"Reduce\(": "all-reduce",
}
_VARIANTS = {
    r"\b(Fp16|Bf16|Int8|Int4|E3M0)\(": None,  # These are named in lowercase.
    r"PowerSGD\(": "PowerSGD",
    r"TopK\(": "top-k",
    r"RandomK\(": "random-k",
    r"Sign\(": "signs only",
    r"overlap=": "overlapped",
    r"\bMedian\(": "median",
    r"TrimmedMean\(": "trimmed mean",
    r"\bKrum\(": "Krum",
    r"MultiKrum\(": "Multi-Krum",
    r"CentredClip\(": "centred clipping",
    r"'server'": "through a parameter server",
}
_STEP_QUALIFIERS = {"DyLU": "up to ", "Timed": "timed rounds of about "}
_FIRST_CAUSES = ("", "first plan", "one agent", "the job has guests")


def strategy_name(expression: str) -> str:
    """Return the common name of a strategy. Other text is returned unchanged.

    >>> strategy_name("chain(Reduce())")
    'all-reduce'
    >>> strategy_name("chain(Every(32), ErrorFeedback(Int8()), Reduce(), Outer(nesterov=True))")
    'DiLoCo (32 local steps, int8)'
    """
    names = [name for pattern, name in _NAMES.items() if re.search(pattern, expression)]
    if not (names and expression.startswith("chain(")):
        return expression
    details = [
        f"{_STEP_QUALIFIERS.get(kind, '')}{num} local step{'' if num == '1' else 's'}"
        for kind, num in re.findall(r"(Every|DyLU|Timed)\((\d+)", expression)
    ]
    if "Timed(1, scaled=True)" in expression:  # These rounds do not end by the clock.
        details = ["1 local step"]
    details += variant_names(expression)
    return f"{names[0]} ({', '.join(details)})" if details else names[0]


def variant_names(expression: str) -> list[str]:
    """Return the common names of the codecs, rules and transports in an expression.

    >>> variant_names("ErrorFeedback(Int8())")
    ['int8']
    """
    matches = ((re.search(pattern, expression), words) for pattern, words in _VARIANTS.items())
    return [words or match[1].lower() for match, words in matches if match]


def with_strategy_names(text: str) -> str:
    """Replace each strategy expression in a text with its common name.

    >>> with_strategy_names("chain(Every(8), Reduce(), Outer(1.0)) did better (in a trial)")
    'local SGD (8 local steps) did better (in a trial)'
    """
    brackets = r"\([^()]*\)"
    for _ in range(4):  # Expressions nest no deeper.
        brackets = rf"\((?:[^()]|{brackets})*\)"
    return re.sub(rf"\bchain{brackets}", lambda match: strategy_name(match[0]), text)


def capitalize(text: str) -> str:
    """Capitalise the first letter and leave the others as they are."""
    return text[:1].upper() + text[1:]


def split_strategy(num_replicas: int, num_stages: int) -> str:
    """Name the strategy of a run whose agents hold shards.

    >>> describe_plan(split_strategy(1, 2), {"desk": 8, "pi": 8})
    'desk and pi train as a pipeline of 2 stages'
    """
    if num_stages == 1:
        return "all-reduce"
    pipelines = "a pipeline" if num_replicas == 1 else f"{num_replicas} pipelines"
    return f"{pipelines} of {num_stages} stages"


def describe_plan(strategy: str, shares: Mapping[str, float]) -> str:
    """Say which agents train, with which strategy and batch sizes.

    >>> describe_plan("chain(Reduce())", {"desk": 128, "pi": 0})
    'desk trains alone with batch size 128'
    >>> describe_plan("chain(Reduce())", {"desk": 96, "pi": 32})
    'desk and pi train with all-reduce and batch sizes 96 and 32'
    """
    sizes = {name: f"{share:,.0f}" for name, share in shares.items() if share}
    name = strategy_name(strategy)
    if len(sizes) <= 1:
        alone = [f"{agent} trains alone with batch size {size}" for agent, size in sizes.items()]
        return alone[0] if alone else name
    agents = _listed(list(sizes)) if len(sizes) <= MAX_NAMED_AGENTS else f"{len(sizes):,} agents"
    if name.endswith(" stages"):  # The stages of a pipeline share one batch.
        return f"{agents} train as {name}"
    if len(set(sizes.values())) == 1:
        batches = f"batch size {sizes.popitem()[1]} each"
    elif len(sizes) <= MAX_NAMED_AGENTS:
        batches = f"batch sizes {_listed(list(sizes.values()))}"
    else:
        smallest, *_, largest = sorted(filter(None, shares.values()))
        batches = f"batch sizes from {smallest:,.0f} to {largest:,.0f}"
    return f"{agents} train with {name} and {batches}"


def is_first_plan(cause: str) -> bool:
    """Return whether a decision with this cause is the one with which a run starts."""
    return cause in _FIRST_CAUSES


def relative_speed(ratio: float) -> str:
    """Describe the ratio of an alternative's speed to that of the chosen plan.

    >>> [relative_speed(ratio) for ratio in (0.125, 0.4, 0.75, 0.998, 1.1)]
    ['8x slower', '2.5x slower', '25% slower', 'about as fast', '10% faster']
    """
    if ratio <= 0:
        return "unable to make progress"
    if ratio <= 0.5:
        return f"{1 / ratio:,.0f}x slower" if ratio < 0.1 else f"{round(1 / ratio, 1):g}x slower"
    if round(100 * (ratio - 1)) == 0:
        return "about as fast"
    return f"{abs(ratio - 1):.0%} {'slower' if ratio < 1 else 'faster'}"


def communication_time(exchange_s: float, round_s: float) -> str:
    """Describe how much of a round is spent communicating.

    >>> communication_time(0.0054, 0.0059)
    '5.4 of every 5.9 ms communicating'
    """
    scale, unit = (1e3, "ms") if round_s < 1 else (1.0, "s")
    digits = 0 if round_s * scale >= 100 else 1 if round_s * scale >= 1 else 2
    part, whole = (f"{seconds * scale:,.{digits}f}" for seconds in (exchange_s, round_s))
    if exchange_s and not float(part.replace(",", "")):
        part = f"{exchange_s * scale:.1g}"
    return f"{part} of every {whole} {unit} communicating"


def _listed(items: list[str]) -> str:
    return f"{', '.join(items[:-1])} and {items[-1]}"
