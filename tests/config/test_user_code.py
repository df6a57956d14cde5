from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie.config.job import Job, Script, TaskSpec
from coterie.config.user_code import (
    MAX_SHIPPED_BYTES,
    check_same_code,
    check_shippable,
    digests,
    read_sources,
    remove_sources,
    write_sources,
)
from coterie.errors import JobError

FILES = {
    "nets.py": "import torch\nimport layers.wide\nfrom shop import parts as p\nimport missing\n",
    "layers/__init__.py": "",
    "layers/wide.py": "from . import deep\nfrom .deep import Deep\nfrom ..shop import parts\n",
    "layers/deep.py": "class Deep: pass\n",
    "shop/__init__.py": "X = 1\n",
    "shop/parts.py": "import nets  # a cycle\n",
    "sets.py": "def train(): pass\n",
    "unused.py": "raise SystemExit\n",
}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def job(root: Path, **parts: Any) -> Job:
    task = TaskSpec(**{"model": "nets:net", "train": "sets:train", "test": "sets:test", **parts})
    return Job(
        name="x", task=task, optimizer="torch.optim:SGD", batch=8, until={"epochs": 1.0},
        root=str(root),
    )  # fmt: skip


def test_imported_modules_are_found_without_running_them(root: Path) -> None:
    assert read_sources(job(root)).keys() == FILES.keys() - {"unused.py"}
    assert read_sources(job(root, model="layers.deep:Deep")).keys() == {
        *("layers/__init__.py", "layers/deep.py", "sets.py"),
    }


def test_files_with_syntax_errors_are_included(root: Path) -> None:
    (root / "nets.py").write_text("type X = int; def f(:\n")
    assert "nets.py" in read_sources(job(root))


def test_differing_files_are_reported(root: Path, tmp_path: Path) -> None:
    wanted = digests(read_sources(job(root)))
    check_same_code(root, wanted)
    (root / "sets.py").write_bytes(FILES["sets.py"].replace("\n", "\r\n").encode())
    (root / "unused.py").write_text("irrelevant")
    check_same_code(root, wanted)
    (root / "sets.py").write_text("def train(): return 1\n")
    (root / "layers" / "deep.py").unlink()
    with pytest.raises(JobError, match=r"is missing: layers/deep\.py, sets\.py\. Copy"):
        check_same_code(root, wanted)


def test_shipped_code_is_identical(root: Path, tmp_path: Path) -> None:
    files = read_sources(job(root))
    elsewhere = tmp_path / "elsewhere"
    write_sources(check_shippable(files), elsewhere)
    check_same_code(elsewhere, digests(files))


@pytest.mark.parametrize("name", ["../up.py", "/etc/x.py", "a/../../b.py", "a\\..\\b.py", "run.sh"])
def test_paths_outside_the_folder_are_refused(name: str, tmp_path: Path) -> None:
    with pytest.raises(JobError, match="not a Python file inside its folder"):
        write_sources({name: "x"}, tmp_path / "in")
    assert list(tmp_path.rglob("*.*")) == []


def test_no_code_and_too_much_code_are_refused() -> None:
    with pytest.raises(JobError, match="Start it with `coterie up --ship"):
        write_sources({}, Path("nowhere"))
    with pytest.raises(JobError, match="it has 4 MB, and the limit is 4 MB"):
        check_shippable({"big.py": "#" * (MAX_SHIPPED_BYTES + 1)})


def test_a_script_is_part_of_the_code(root: Path) -> None:
    (root / "train.py").write_text("import sets\n")
    job = Job(name="x", script=Script.from_path(root / "train.py", []), root=str(root))
    assert read_sources(job).keys() == {"train.py", "sets.py"}


def test_what_shipped_code_has_written_outlives_it(tmp_path: Path) -> None:
    files = {"train.py": "", "nets/small.py": ""}
    write_sources(files, tmp_path / "a")
    remove_sources(files, tmp_path / "a")
    assert not (tmp_path / "a").exists()
    write_sources(files, tmp_path / "b")
    (tmp_path / "b" / "nets" / "best.pt").write_text("weights")
    remove_sources(files, tmp_path / "b")
    left = [path for path in (tmp_path / "b").rglob("*") if path.is_file()]
    assert left == [tmp_path / "b" / "nets" / "best.pt"]
