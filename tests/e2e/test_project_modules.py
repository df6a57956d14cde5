"""Commands work in a project whose modules have names from the standard library."""

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.cold, pytest.mark.long]


@pytest.mark.parametrize("fork", ["on", "off"])
def test_agents_train_beside_such_modules(desk, monkeypatch, fork):
    monkeypatch.setenv("COTERIE_FORK", fork)
    for name in ("secrets", "random", "queue"):
        (desk.folder / f"{name}.py").write_text("API_KEY = 'example'\n")
    done = desk.train(desk.job())
    assert done.code == 0, done.err


def test_a_script_in_a_subfolder_still_imports_from_the_working_folder(desk):
    (desk.folder / "tools").mkdir()
    (desk.folder / "tools/train.py").write_text(
        "import shop, torch\ntorch.distributed.init_process_group('gloo')\n"
    )
    done = desk.run("run", "--agents=2", "tools/train.py")
    assert done.code == 0, done.out + done.err
