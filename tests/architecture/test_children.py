"""Python children are started in one way, which works in every project folder."""

import ast

from tests.support.source_tree import MODULES, dotted, nodes, tree

EXCEPTIONS = {
    "coterie.machine.processes.python_command": "It builds the commands.",
    "coterie.cli.training.train": "`run --alone` starts the user's script as plain Python.",
    "coterie.machine.host.upgrade": "It repeats the command that the user has typed.",
    "coterie.machine.on_host": "It runs on a host where Coterie is not installed yet.",
    "coterie.pool.hosts.ssh": "It starts `on_host` there.",
    "coterie.pool.hosts.tunnels": "It starts `on_host` there.",
    "coterie.cluster.workspaces.interpreter": "It probes the user's Python, which may not know -P.",
}


def is_python_command(node):
    if isinstance(node, ast.List | ast.Tuple):
        items = node.elts
    elif isinstance(node, ast.Call):
        items = node.args
    else:
        return False
    if len(items) < 2:
        return False
    texts = [item.value for item in items if isinstance(item, ast.Constant)]
    if "-P" in texts:
        return True
    has_arguments = isinstance(items[1], ast.Starred) or "-m" in texts or "-c" in texts
    return has_arguments and ast.unparse(items[0]).endswith(("sys.executable", "python"))


def test_no_other_module_builds_the_command_of_an_interpreter():
    builders = {dotted(path) for path in MODULES if any(map(is_python_command, nodes(tree(path))))}
    assert builders == set(EXCEPTIONS), "Use machine/processes/python_command.py."


def test_no_event_loop_starts_a_process():
    """On Windows, the loop that can watch ZeroMQ's sockets cannot start processes."""
    assert [path for path in MODULES if "create_subprocess_" in path.read_text("utf-8")] == []
