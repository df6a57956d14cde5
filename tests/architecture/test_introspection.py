"""No further module reads source text, bytecode, frames or the garbage collector's objects.

What a user's code means is measured, or declared by the user. The lists below should only shrink.
"""

import ast

import pytest

from tests.support.source_tree import MODULES, dotted, imports, nodes, tree

# A name with a dot is a module's function. Other names are modules or attributes.
SIGNS = {
    "source": {"ast", "linecache", "tokenize", "inspect.getsource", "inspect.getsourcelines"},
    "bytecode": {"dis", "co_names", "co_varnames", "co_consts", "co_code"},
    "frames": {
        *("inspect.currentframe", "inspect.stack", "inspect.trace", "inspect.getouterframes"),
        *("sys._getframe", "sys._current_frames", "sys.settrace", "sys.setprofile"),
        *("traceback.walk_stack", "traceback.extract_stack"),
        *("f_back", "f_code", "f_globals", "f_locals", "gi_frame", "tb_frame"),
    },
    "objects": {"gc.get_objects", "gc.get_referrers", "gc.get_referents"},
}
USERS = {
    "source": {
        "cluster.offers.models",
        "config.installed",
        "config.named_code",
        "config.template",
        "config.user_code",
        "launch.processes.preload",
        "llm.training_data.chat_forms",
        "scripts.adapters.accelerate_loop",
        "scripts.adapters.script_sources",
        "sync.parser",
    },
    "bytecode": {
        "scripts.adapters.lightning_strategy",
        "scripts.ranks.restore.loops",
        "scripts.user_loop.losses.outer_values",
        "scripts.user_loop.state.carried_variables",
        "scripts.user_loop.state.control_flow",
        "scripts.user_loop.state.replayed_variables",
        "training.optimizer_state",
        "training.state_guard",
    },
    "frames": {
        "cluster.workspaces.startup.sitecustomize",
        "scripts.adapters.accelerate_loop",
        "scripts.adapters.launcher",
        "scripts.adapters.unsupported",
        "scripts.ranks.restore.attendant",
        "scripts.ranks.restore.capture",
        "scripts.ranks.restore.loops",
        "scripts.ranks.restore.observe",
        "scripts.ranks.restore.position",
        "scripts.ranks.restore.quiet",
        "scripts.ranks.restore.script_state",
        "scripts.user_loop.main_module",
        "scripts.user_loop.state.index_shift",
        "scripts.user_loop.state.loop_state",
        "scripts.user_loop.state.muted_code",
        "scripts.user_loop.state.script_capture",
        "scripts.user_loop.state.script_state",
        "scripts.user_loop.state.script_variables",
        "tracebacks",
        "training.record_gradients",
    },
    "objects": {
        "machine.files.open_files",
        "scripts.ranks.restore.loops",
        "scripts.user_loop.first_weights",
        "scripts.user_loop.state.script_capture",
        "scripts.user_loop.steps.schedules",
    },
}


def signs(module):
    found = set(imports(tree(module)))
    for node in nodes(tree(module)):
        if isinstance(node, ast.Attribute):
            found.add(f"{node.value.id}.{node.attr}" if isinstance(node.value, ast.Name) else "")
            found.add(node.attr if "_" in node.attr else "")
    return found


@pytest.mark.smoke
@pytest.mark.parametrize("kind", SIGNS)
def test_only_the_listed_modules_inspect_code(kind):
    found = {dotted(m).removeprefix("coterie.") for m in MODULES if signs(m) & SIGNS[kind]}
    assert found - USERS[kind] == set(), "Measure what the code does, or let the user declare it."
    assert USERS[kind] - found == set(), "Remove these modules from the list."


@pytest.mark.smoke
def test_signatures_are_read_in_one_place():
    found = {dotted(each) for each in MODULES if "inspect.signature" in signs(each)}
    assert found == {"coterie.machine.dependencies.signatures"}, "Call `signature_of`."
