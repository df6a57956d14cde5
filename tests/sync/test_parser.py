"""Strategies from text."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from coterie.errors import StrategyError
from coterie.sync.aggregation import TrimmedMean
from coterie.sync.codecs import ErrorFeedback, Fp16, Int8, PowerSGD
from coterie.sync.exchange import Reduce
from coterie.sync.gossip import Gossip
from coterie.sync.groups import Islands
from coterie.sync.outer_optimizers import Outer
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy, chain
from coterie.sync.transforms import Clip, Every, Only

NESTEROV = Outer(0.7, 0.9, nesterov=True)


@pytest.mark.parametrize(
    ("text", "strategy"),
    [
        ("all-reduce", chain(Reduce())),
        ("all-reduce()", chain(Reduce())),
        ("all-reduce-fp16", chain(Fp16(), Reduce())),
        ("all-reduce-int8", chain(ErrorFeedback(Int8()), Reduce())),
        (" local-sgd(8)\n", chain(Every(8), Reduce(), Outer(1.0))),
        ("local-sgd (h=8)", chain(Every(8), Reduce(), Outer(1.0))),
        ("diloco(32)", chain(Every(32), Reduce(), NESTEROV)),
        ("diloco-int8(32)", chain(Every(32), ErrorFeedback(Int8()), Reduce(), NESTEROV)),
        ("power-sgd(4)", chain(ErrorFeedback(PowerSGD(4)), Reduce())),
        ("gossip(4, 'ring')", chain(Every(4), Gossip("ring"), Outer(1.0))),
        ("trimmed-mean(4, trim=2)", chain(Every(4), Reduce(TrimmedMean(2)), Outer(1.0))),
        (
            "chain(Every(4), Islands((('a', 'b'), ('c',))), Reduce(), Outer(1.0))",
            chain(Every(4), Islands((("a", "b"), ("c",))), Reduce(), Outer(1.0)),
        ),
        ("chain(Int8(block=64), Reduce(weighted=False))", chain(Int8(64), Reduce(weighted=False))),
        (
            "chain(\n  Every(4), Clip(1), Only('a.*'), Reduce(),\n  Outer(lr=0.5),\n)",
            chain(Every(4), Clip(1), Only("a.*"), Reduce(), Outer(0.5)),
        ),
    ],
)
def test_parse_reads_recipes_and_expressions(text: str, strategy: Strategy) -> None:
    assert parse(text) == strategy


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "Check its brackets"),
        ("chain(Reduce()", "Check its brackets"),
        ("local-sgd(8", "Check its brackets"),
        ("(" * 400, "Check its brackets"),
        ("chain(Reduce())\0", "Check its brackets"),
        ("all-reduc", "Unknown strategy 'all-reduc'. Did you mean all-reduce?"),
        ("alreduce", "Unknown strategy 'alreduce'"),
        ("Reduce()", "is not a strategy"),
        ("8", "is not a strategy"),
        ("chain(Redcue())", "Unknown name 'Redcue'"),
        ("chain(Reduce)", "'Reduce' in the strategy"),
        ("chain(Every(2 + 2), Reduce(), Outer(1.0))", "'2 + 2' in the strategy"),
        ("chain(*[1])", "'*[1]' in the strategy"),
        ("chain(**{})", "'chain(**{})' has wrong arguments"),
        ("local-sgd", "argument: 'h'. Write local-sgd(h)."),
        ("all-reduce(3)", "arguments. Write all-reduce()."),
        ("chain(Reduce(), Outer())", "Write Outer(lr, momentum, nesterov)"),
        ("chain(Clip(size=3), Reduce())", "Write Clip(norm)"),
        ("local-sgd(0)", "must be a positive integer"),
        ("chain(Every(4), Reduce())", "Did you mean"),
        ("chain(chain(Reduce()))", "is not a transform"),
        ("chain(ErrorFeedback(Reduce()), Reduce())", "ErrorFeedback needs a codec"),
        ("chain(Int7(), Reduce())", "Unknown name 'Int7'"),
        ("chain(Int7(), Reduce())", "Int8, "),
        ("gossip(4, 'star')", "exponential, ring, complete"),
        ("chain(Reduce(Medain()))", "Unknown name 'Medain'"),
        ("chain(Reduce(weighted='loss'))", '`weighted` must be True, False or "score"'),
        (
            "chain(Every(9, fragments=2), Reduce(), Outer(1.0))",
            "must divide the number of local steps",
        ),
    ],
)
def test_parse_errors_are_helpful(text: str, message: str) -> None:
    with pytest.raises(StrategyError, match=re.escape(message)):
        parse(text)


@pytest.mark.parametrize(
    "text",
    [
        "__import__('os').getcwd()",
        "chain(Every(__import__('os').getpid()), Reduce(), Outer(1.0))",
        "chain(Reduce()).efficiency()",
        "local-sgd((lambda: 8)())",
        "[parse][0]('all-reduce')",
    ],
)
def test_parse_calls_only_transforms(text: str) -> None:
    with pytest.raises(StrategyError, match="Check its spelling"):
        parse(text)


def test_parsing_and_pricing_do_not_load_torch() -> None:
    code = """
import sys
from coterie.sync import parse
from coterie.types import Layout
from coterie.world import Link

strategy = parse("diloco-int8(32)")
strategy.price(Layout(("w",), ((3, 4),)), 2, [Link("a", "b", 0.001, 1e6)])
strategy.efficiency(), repr(strategy)
print(sorted({"torch", "numpy", "ray"} & set(sys.modules)))
"""
    fresh = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert (fresh.stdout.strip(), fresh.stderr) == ("[]", "")


@pytest.mark.parametrize(
    ("text", "meant"),
    [("dilco(32)", "diloco"), ("all-reduc", "all-reduce"), ("chain(Evry(4), Reduce())", "Every")],
)
def test_a_mistyped_name_gets_a_suggestion(text: str, meant: str) -> None:
    with pytest.raises(StrategyError, match=f"Did you mean {meant}[?]"):
        parse(text)
