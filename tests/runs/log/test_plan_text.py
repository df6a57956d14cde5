"""Strategies get their common names, and plans fit into one sentence."""

import pytest

from coterie.runs.log.plan_text import describe_plan, strategy_name, with_strategy_names
from coterie.sync.parser import parse


@pytest.mark.parametrize(
    ("recipe", "name"),
    [
        ("all-reduce-int8", "all-reduce (int8)"),
        ("power-sgd(2)", "all-reduce (PowerSGD)"),
        ("parameter-server(3)", "all-reduce (through a parameter server)"),
        ("asynchronous(1)", "asynchronous SGD (up to 1 local step)"),
        ("dylu(8)", "local SGD (up to 8 local steps)"),
        ("diloco(32)", "DiLoCo (32 local steps)"),
        ("sparse-loco(32)", "SparseLoCo (32 local steps, top-k)"),
        ("streaming-diloco(32)", "Streaming DiLoCo (32 local steps, e3m0, overlapped)"),
        ("decoupled-diloco(32)", "Decoupled DiLoCo (up to 32 local steps, e3m0)"),
        ("noloco(8)", "NoLoCo (8 local steps)"),
        ("fed-prox(8)", "FedProx (8 local steps)"),
        ("multi-krum(8)", "local SGD (8 local steps, Multi-Krum)"),
        ("hierarchical(8, (('a', 'b'), ('c',)))", "hierarchical DiLoCo (8 local steps, int8)"),
        ("pipeline(8, ('2',))", "pipeline parallelism (8 local steps)"),
    ],
)
def test_recipes_are_recognised_by_their_expressions(recipe, name):
    expression = repr(parse(recipe))
    assert strategy_name(expression) == name
    assert with_strategy_names(f"({expression} won)") == f"({name} won)"


def test_many_agents_are_counted():
    shares = {f"pi-{number}": 1 + number for number in range(40)}
    assert describe_plan("chain(Reduce())", shares) == (
        "40 agents train with all-reduce and batch sizes from 1 to 40"
    )
