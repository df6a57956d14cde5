"""Names in any script, in job files, folders, screens, plots and manifests."""

import re
import unicodedata
import warnings
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.cells import cell_len

from coterie.config.job import parse_job
from coterie.config.run_names import is_run_name, run_name_like, script_run_name
from coterie.config.yaml_io import read_yaml, write_inline, write_yaml
from coterie.deploy.kubernetes.settings import to_name
from coterie.launch.jobs.job_file import job_name, write_numbered_job
from coterie.launch.jobs.table_schema import describe_schema
from coterie.monitor.curves import Point
from coterie.monitor.plots.comparison import RunCurves
from coterie.serving.outputs.scores import ClassScores, Scores

NAMES = ["房价", "売上データ", "매출", "продажи", "مبيعات", "मूल्य", "ราคาบ้าน", "données"]
TRICKY = st.text(st.sampled_from("a1 :#,'\"\n城é😀\u3000\u00a0\u0085\u2028\u202e\ufeff\u200c"))


def job_values(name, train="data.csv"):
    task = {"model": "m:net", "train": {"call": "m:read", "with": {"path": train}}, "test": "m:t"}
    optimizer = "torch.optim:SGD"
    return {"name": name, "task": task, "optimizer": optimizer, "batch": 8, "until": {"steps": 1}}


@pytest.mark.parametrize("name", NAMES)
def test_a_name_stays_readable_in_the_job_file(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert job_name(Path(unicodedata.normalize("NFD", f"{name}.csv"))) == name
    path = write_numbered_job(job_values(name), ())
    assert f"name: {name}\n" in path.read_text("utf-8")
    assert parse_job(read_yaml(path.read_text("utf-8"), "job")).name == path.stem == name


@settings(max_examples=60)
@given(TRICKY)
def test_any_text_reads_back_and_invisible_characters_are_escaped(text):
    for written in (write_yaml({"a": text}), f"a: {write_inline(text)}"):
        assert read_yaml(written, "job") == {"a": text}
        assert not {*written} & {*"\u00a0\u0085\u2028\u202e\ufeff"}


@settings(max_examples=60)
@given(st.text() | st.sampled_from(["𠮷" * 80, "\u093ea", "_x", "..", "\udc80"]))
def test_any_text_gives_a_valid_name_with_room_for_a_number(text):
    assert is_run_name(f"{run_name_like(text)}-1000")
    assert is_run_name(script_run_name(text))


def test_different_runs_get_different_valid_names_in_kubernetes():
    names = {to_name(name) for name in NAMES}
    assert len(names) == len(NAMES)
    assert all(re.fullmatch("[a-z][-a-z0-9]*[a-z0-9]", name) for name in names)


def test_tables_are_aligned_in_the_terminal():
    columns = [{"name": name, "type": "ignored"} for name in NAMES]
    lines = describe_schema({"columns": columns}, dict.fromkeys(NAMES, "unused"))[1:]
    assert len({*map(cell_len, lines)}) == 1
    classes = dict.fromkeys(NAMES, ClassScores(1.0, 1.0, 5))
    lines = Scores({"accuracy": 1.0}, {}, classes).describe()[-len(NAMES) - 1 :]
    assert len({*map(cell_len, lines)}) == 1


def test_a_plot_uses_an_installed_font_that_has_the_characters(monkeypatch):
    font_manager = pytest.importorskip("matplotlib.font_manager")
    from coterie.monitor.plots.figure import draw

    # Matplotlib comes with this font, which has a letter that its default font lacks.
    monkeypatch.setattr(
        font_manager, "findSystemFonts", lambda: [font_manager.findfont("STIXGeneral")]
    )
    run = RunCurves("\u306e", {"loss": [Point(1, 1.0, 0.5)]}, {})
    with warnings.catch_warnings(action="error"):  # A missing glyph gives a warning.
        assert draw([run], ["loss"]).png().startswith(b"\x89PNG")
