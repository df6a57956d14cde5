"""One module loads and builds the models of transformers, so none escapes the rule on kernels."""

import ast

from tests.support.source_tree import MODULES, tree

# The others call these methods of configurations, processors, quantizers and PEFT.
CALLERS = {"whole_model.py", "loading.py", "quantized.py", "adapter_folder.py"}


def calls_a_loader(path):
    calls = (node.func for node in ast.walk(tree(path)) if isinstance(node, ast.Call))
    return any(getattr(each, "attr", "") in ("from_pretrained", "from_config") for each in calls)


def test_models_come_from_read_model_or_build_model():
    assert sorted(path.name for path in MODULES if calls_a_loader(path)) == sorted(CALLERS)
