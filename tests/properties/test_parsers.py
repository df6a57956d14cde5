"""Whatever a file or an expression contains, it is read, or refused with a named error."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from coterie.config.cluster import Cluster, load_cluster, validate_cluster
from coterie.config.job import Job, dump_job, load_job, parse_job
from coterie.config.yaml_io import MAX_FILE_BYTES, read_yaml
from coterie.errors import CheckpointError, JobError, StrategyError
from coterie.runs.checkpoints import checkpoint, manifest
from coterie.sync.parser import parse
from coterie.sync.recipes import RECIPE_NAMES, TRANSFORMS

EXAMPLES = Path(__file__).parents[2] / "examples"
FILES = {
    EXAMPLES / "01_digits" / "job.yaml": load_job,
    EXAMPLES / "09_knowledge" / "job.yaml": load_job,
    EXAMPLES / "03_cluster" / "cluster.yaml": load_cluster,
    EXAMPLES / "08_requests" / "cluster.yaml": load_cluster,
}
few = settings(
    max_examples=settings.default.max_examples // 2,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)

scalars = (
    st.none()
    | st.booleans()
    | st.integers(-2, 9)
    | st.sampled_from([10**30, 1e308, float("nan"), float("inf"), "auto", "all", "m:f", "", "x"])
    | st.text(max_size=4)
)
values = st.recursive(
    scalars,
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4), inner, max_size=3)
    ),
    max_leaves=6,
)


def paths_in(data: Any, path: tuple[Any, ...] = ()) -> list[tuple[Any, ...]]:
    """Where the parts of plain values are."""
    inner = (
        data.items()
        if isinstance(data, dict)
        else enumerate(data if isinstance(data, list) else ())
    )
    return [path, *(found for key, part in inner for found in paths_in(part, (*path, key)))]


def with_changes(data: st.DataObject, document: Any) -> Any:
    """The plain values with some parts replaced by others."""
    document = json.loads(json.dumps(document))
    for _ in range(data.draw(st.integers(1, 3))):
        *parents, key = data.draw(st.sampled_from(paths_in(document)[1:] or [("x",)]))
        part = document
        for parent in parents:
            part = part[parent]
        if isinstance(part, dict) and data.draw(st.booleans()):
            part[data.draw(st.text(max_size=4))] = part.pop(key)
        else:
            part[key] = data.draw(values)
    return document


# -- job and cluster files ------------------------------------------------------------------------


@pytest.mark.slow
@few
@given(data=st.data())
@pytest.mark.parametrize("path", FILES, ids=lambda path: path.parent.name)
def test_files_with_other_values_are_read_or_refused(path: Path, data: st.DataObject) -> None:
    document = with_changes(data, yaml.safe_load(path.read_text()))
    with suppress(JobError):
        if FILES[path] is load_job:
            job = parse_job(document)
            assert parse_job(read_yaml(dump_job(job), "job.yaml")) == job
        else:
            assert isinstance(validate_cluster(document, "cluster.yaml"), Cluster)


@pytest.mark.slow
@few
@given(data=st.data())
@pytest.mark.parametrize("path", FILES, ids=lambda path: path.parent.name)
def test_damaged_files_are_read_or_refused(path: Path, data: st.DataObject, tmp_path: Path) -> None:
    text = bytearray(path.read_bytes())
    for _ in range(data.draw(st.integers(1, 3))):
        start = data.draw(st.integers(0, len(text)))
        stop = data.draw(st.integers(start, min(len(text), start + 40)))
        text[start:stop] = data.draw(
            st.binary(max_size=3) | st.sampled_from([b"&a ", b"*a", b"- "])
        )
    (tmp_path / "file.yaml").write_bytes(text)
    with suppress(JobError):
        assert isinstance(FILES[path](tmp_path / "file.yaml"), Job | Cluster)


LAUGHS = "a0: &a0 [x, x]\n" + "".join(f"a{n}: &a{n} [*a{n - 1}, *a{n - 1}]\n" for n in range(1, 30))
MERGES = "a0: &a0 {k: 1}\n" + "".join(
    f"a{n}: &a{n} {{<<: [*a{n - 1}, *a{n - 1}]}}\n" for n in range(1, 30)
)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("[" * 100_000, "more than 40 levels"),
        ("".join(f"{'  ' * n}a:\n" for n in range(200)), "more than 40 levels"),
        (LAUGHS, "with all aliases"),
        (MERGES, "with all aliases"),
        ("a: &a [*a]", "a value that contains itself"),
        (f"name: {'x' * MAX_FILE_BYTES}", "larger than 512 KiB"),
    ],
    ids=["deep", "deep mappings", "aliases", "merged aliases", "itself", "huge"],
)
def test_deep_and_huge_files_are_refused(text: str, reason: str, tmp_path: Path) -> None:
    (tmp_path / "job.yaml").write_text(text)
    with pytest.raises(JobError, match=reason):
        load_job(tmp_path / "job.yaml")


def test_a_device_is_not_read_to_its_end() -> None:
    with pytest.raises(JobError, match="larger than 512 KiB"):
        load_job("/dev/zero")


# -- strategies -----------------------------------------------------------------------------------

WORDS = [*TRANSFORMS, *RECIPE_NAMES, "chain", "transport", "weighted", "lambda", "import"]
tokens = st.sampled_from([*WORDS, *"()()()[],,=.*'-", "'ring'", "True", "0.5", " "]) | st.integers(
    -1, 64
).map(str)


@few
@given(st.lists(tokens, max_size=12).map("".join) | st.text(max_size=12))
@example("(" * 5000)
@example("-" * 5000 + "1")
@example("chain(" * 500 + ")" * 500)
@example("local-sgd(" + "9" * 5000 + ")")
def test_expressions_are_strategies_or_refused(text: str) -> None:
    with suppress(StrategyError):
        assert parse(repr(parse(text))) == parse(text)


# -- checkpoints ----------------------------------------------------------------------------------

SAVED = {"model.safetensors": b"weights", "state/ann.safetensors": b"moments"}


@few
@given(data=st.data())
def test_manifests_are_read_or_refused(data: st.DataObject, tmp_path: Path) -> None:
    """Also those whose own digest is right."""
    folder = checkpoint.save(tmp_path, 3, SAVED, {"round": 3, "free": {"0": [[0, 4]]}})
    path = folder / manifest.META_FILE
    document = json.loads(path.read_text())
    del document["sha256"]
    head = json.dumps(with_changes(data, document)).removesuffix("}").encode()
    path.write_bytes(head + manifest._hash_line(head))
    with suppress(CheckpointError):
        assert set(checkpoint.load(folder).files.values()) <= set(SAVED.values())
