"""Public names, parameters, commands, options, job keys and strategies of each release still exist.

`version_*/surface.json` lists them. An old name that lives on as an alias counts.
"""

from __future__ import annotations

import builtins
import functools
import importlib
import inspect
import json
from pathlib import Path

import pytest
import torch
import typer
from typer.testing import CliRunner

import coterie
from coterie import knowledge
from coterie.cli import app
from coterie.former_names import ARGUMENTS, JOB_KEYS, NAMES
from coterie.sync.exchange import LinkSpeed
from coterie.types import Layout, Message, StepContext

# Parameters with another name than in version 1: "module.name(old)": "new".
# The old names are still accepted: test_old_names_of_arguments.
PARAMETERS = {
    "Exchange": {
        "bring": {"anchor_K": "global_params_K"},
        "land": {"anchor_K": "global_params_K"},
        "price_at": {"pace": "link_speed"},
        "talk": {"mine": "own_message", "room": "context"},
    },
    "Sketch": {"talk": {"mine_N": "own_N"}},
    "Strategy": {
        "land": {"mine": "contribution"},
        "prepare": {"anchor_N": "global_params_N"},
        "room": {"me": "own_name"},
        "talk": {"mine": "own_message", "room": "context"},
    },
}
PARAMETERS["Reduce"] = PARAMETERS["Exchange"]
RENAMED = {
    f"{module}.{kind}.{method}({old})": new
    for module in ("coterie", "coterie.sync")
    for kind, methods in PARAMETERS.items()
    for method, names in methods.items()
    for old, new in names.items()
}
RENAMED |= {f"{module}.Strategy(pieces)": "transforms" for module in ("coterie", "coterie.sync")}
RENAMED["coterie.tasks.reinforcement.Steps.returns(discount)"] = "gamma"
RENAMED |= {
    f"coterie.knowledge.{name}{dot}{method}({old})".replace(".__init__", ""): new
    for function, renames in ARGUMENTS.items()
    for current, dot, method in [function.partition(".")]
    for name in (current, *(k for k, v in NAMES["coterie.knowledge"].items() if v == current))
    for old, new in renames.items()
}
# ALIASED: the new name has the old one's place, and the old one is still accepted by name.
ALIASED = {f"{name}(law)": "rule" for name in ("Reduce", "coterie.Reduce", "coterie.sync.Reduce")}
ALIASED |= {
    f"{module}.{name}({old})": new
    for module in ("coterie", "coterie.tasks.reinforcement")
    for name in ("DQN", "IPPO", "MAPPO", "PPO", "SAC", "SelfPlay")
    for old, new in JOB_KEYS["task.algorithm.with"].items()
}

SURFACES = sorted(Path(__file__).parent.glob("version_*/surface.json"))
STARRED = {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD}


def test_names(surface):
    gone = [name for name in surface["names"] if not exists(name)]
    assert gone == []


def test_parameters(surface):
    named = {name: text for name, text in surface["names"].items() if text is not None}
    changed = {name: broken(name, text, found(name)) for name, text in named.items()}
    assert {name: what for name, what in changed.items() if what} == {}


def test_errors_are_caught_as_before(surface):
    for name, bases in surface["errors"].items():
        for base in bases:
            caught = getattr(builtins, base, None) or getattr(coterie.errors, base)
            assert issubclass(found(name), caught), f"{name} is no {base} any more"


def test_commands_and_options(surface):
    now = commands()
    gone = {name: set(old) - set(now.get(name, ())) for name, old in surface["commands"].items()}
    assert {name: what for name, what in gone.items() if what or name not in now} == {}


@pytest.mark.parametrize("file", ["job", "cluster"])
def test_keys_of_files(surface, file):
    assert set(surface["keys"][file]) - keys(file) == set()


@pytest.mark.parametrize("kind", ["WORDS", "RECIPES"])
def test_what_strategies_are_written_with(surface, kind):
    now = getattr(coterie.sync, kind)
    assert surface[kind].keys() - now.keys() == set()
    changed = {name: broken(name, text, now[name]) for name, text in surface[kind].items()}
    assert {name: what for name, what in changed.items() if what} == {}


def test_recipes_mean_the_same(surface):
    changed = {
        recipe: coterie.parse(recipe)
        for recipe, meaning in surface["meanings"].items()
        if coterie.parse(recipe) != coterie.parse(meaning)
    }
    assert changed == {}


def test_old_names_of_arguments():
    exchange, strategy = coterie.Reduce(), coterie.parse("all-reduce")
    assert strategy.pieces == strategy.transforms
    given_K, ctx = torch.ones(2), StepContext(round=1)
    assert exchange.bring(given_K, anchor_K=given_K) is given_K
    assert exchange.land(given_K, anchor_K=given_K) is given_K
    speed, payload = LinkSpeed(0.0, 1e6), exchange.payload_of(None, 400)
    assert exchange.price_at(payload, 2, pace=speed) == exchange.price_at(payload, 2, speed)
    layout = Layout(("w",), ((2,),))
    memory = strategy.init(layout, given_K)
    ready, _ = strategy.prepare(given_K, anchor_N=given_K, memory=memory, layout=layout, ctx=ctx)
    room = strategy.room(
        me="a", members=("a",), weights={"a": 1.0}, like_N=given_K, layout=layout, ctx=ctx
    )
    assert room.members == ("a",)
    mine = Message("a", ready, 1.0)
    assert next(exchange.talk(mine=mine, memory=(), room=room)) is not None
    assert next(strategy.talk(mine=mine, memory=memory, room=room, layout=layout)) is not None


def test_a_student_is_also_a_pupil_and_an_update_a_lesson():
    data = (torch.eye(4), torch.arange(4) % 2)
    method = knowledge.LinearMethod(3, 2, batch=4)
    fusion = knowledge.ParameterFusion(part="*")
    task = knowledge.ToyTask("parity", lambda: torch.nn.Linear(4, 3), data, data, "ab", method)
    ann, bob = (knowledge.ToyStudent(name, task) for name in ("ann", "bob"))
    ann.step()
    exchange = knowledge.KnowledgeExchange(pupil=bob, currencies=[fusion])
    assert exchange.pupil is exchange.student is bob
    update = fusion.teach(ann)
    mean_N = (ann.vector() + bob.vector()) / 2
    fusion.integrate(lessons=[update], weights=[bob.num_samples], pupil=bob).apply(pupil=bob)
    torch.testing.assert_close(bob.vector(), mean_N)
    assert [event.pupil for event in exchange.learn(lessons=[update.to_bytes()])] == ["bob"]


@pytest.fixture(scope="module", params=SURFACES, ids=lambda path: path.parent.name)
def surface(request):
    return json.loads(request.param.read_text())


def found(name):
    """What a dotted name stands for; `join()` is what a script gets from `coterie.join()`."""
    if name.startswith("join()."):
        me, part = coterie.join(), name.removeprefix("join().")
        return getattr(type(me) if hasattr(type(me), part) else me, part)
    parts = name.split(".")
    for num in range(len(parts) - 1, 0, -1):
        try:
            module = importlib.import_module(".".join(parts[:num]))
        except ModuleNotFoundError:
            continue
        return functools.reduce(getattr, parts[num:], module)
    raise AttributeError(name)


def exists(name):
    try:
        found(name)
    except AttributeError:
        return False
    return True


def broken(name, text, thing):
    """Why calls that followed the old parameters, written as text, would fail today, if they do."""
    old = inspect.signature(eval(f"lambda {text}: None")).parameters.values()
    now = inspect.signature(thing)
    if {each.kind for each in old} & STARRED - {each.kind for each in now.parameters.values()}:
        return "takes no further arguments"
    names = {each.name: RENAMED.get(f"{name}({each.name})", each.name) for each in old}
    lost = [key for key, new in names.items() if key != new and key not in now.parameters]
    if lost and not getattr(thing, "__isabstractmethod__", False):
        return f"{lost[0]} is not accepted"
    # A release that listed both names of a parameter is checked under both.
    names = {key: key if new in names else new for key, new in names.items()}
    by_place = [
        ALIASED.get(f"{name}({each.name})", names[each.name])
        for each in old
        if each.kind is each.POSITIONAL_OR_KEYWORD
    ]
    by_name = {names[each.name]: each for each in old if each.kind not in STARRED}
    keywords = {key: key for key, each in by_name.items() if each.kind is each.KEYWORD_ONLY}
    try:
        given = now.bind(*by_place, **keywords).arguments
        now.bind(**by_name)
        now.bind(**{key: each for key, each in by_name.items() if each.default is each.empty})
    except TypeError as error:
        return str(error)
    moved = [key for key in by_place if given.get(key) != key]
    return f"{moved[0]} is at another place" if moved else ""


def commands(group=None, prefix=""):
    """Return the options of each command and subcommand."""
    found = {}
    for name, command in (group or typer.main.get_command(app)).commands.items():
        options = (
            option for each in command.params for option in (*each.opts, *each.secondary_opts)
        )
        found[prefix + name] = sorted(option for option in options if option.startswith("-"))
        if hasattr(command, "commands"):
            found |= commands(command, f"{prefix}{name} ")
    return found


def keys(file):
    """Paths of all keys that a job file or a cluster file may have."""
    schema = json.loads(CliRunner().invoke(app, ["schema", file]).stdout)
    return set(paths(schema, schema["$defs"]))


def paths(schema, definitions, at="", depth=0):
    if not isinstance(schema, dict) or depth > 12:
        return
    if "$ref" in schema:
        yield from paths(definitions[schema["$ref"].split("/")[-1]], definitions, at, depth + 1)
    for branch in (part for way in ("anyOf", "oneOf", "allOf") for part in schema.get(way, ())):
        yield from paths(branch, definitions, at, depth + 1)
    for key, value in schema.get("properties", {}).items():
        yield f"{at}.{key}"
        yield from paths(value, definitions, f"{at}.{key}", depth + 1)
    for way, mark in (("items", "[]"), ("additionalProperties", ".*")):
        yield from paths(schema.get(way), definitions, at + mark, depth + 1)
