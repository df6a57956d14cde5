"""`coterie runs` compares runs, and ranks only scores from one held-out set."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from rich.cells import cell_len
from typer.testing import CliRunner

from coterie.cli import app
from coterie.monitor.dashboard.catalog import RunCatalog
from coterie.monitor.run_table.facts import RunFacts
from coterie.monitor.run_table.table import SETTINGS, RunTable
from coterie.runs.log.event_log import EventLog
from tests.support.tracked_runs import train

STORED = Path(__file__).parents[2] / "compat"


def coterie(line, exit_code=0):
    done = CliRunner().invoke(app, line.split())
    assert done.exit_code == exit_code, done.output
    return done.stderr if exit_code else done.stdout


def listed(runs="runs"):
    done = CliRunner().invoke(app, ["runs", "--json", "--runs", str(runs)])
    return {each["name"]: each for each in json.loads(done.stdout)["runs"]}


def write_table(name, numbers, wrong=()):
    rows = (f"{n * 37 % 101 / 2},{n % 7},{0 if n in wrong else n * 37 % 101}\n" for n in numbers)
    Path(name).write_text("area,rooms,price\n" + "".join(rows))


@pytest.fixture(scope="module")
def week(tmp_path_factory):
    """Train on a table, change the rate and the model, correct a label, and branch."""
    folder = tmp_path_factory.mktemp("week")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        write_table("houses.csv", range(100), wrong=[50])
        write_table("new.csv", range(200, 240))
        coterie("train houses.csv --label price --epochs 1 --lr 0.00001")
        coterie("train houses.yaml --epochs 5 --lr 0.01 --name 房价")
        coterie("train houses.yaml --epochs 1 --set task.model.with.width=8 --name narrow")
        write_table("houses.csv", range(100))
        coterie("train houses.yaml --epochs 1 --from 房价 --name branch")
        coterie("train houses.yaml --epochs 1")
        coterie("train houses.yaml --epochs 2 --lr 0.003 --resume-from runs/houses-2")
    return folder


@pytest.fixture
def in_week(week, monkeypatch):
    monkeypatch.chdir(week)


def test_scores_are_ranked_only_within_one_held_out_set(in_week):
    runs = listed()
    sets = {name: each["held_out_set"] for name, each in runs.items()}
    assert sets == {"houses": 1, "房价": 1, "narrow": 1, "branch": 2, "houses-2": 2}
    for number in (1, 2):
        together = [each for each in runs.values() if each["held_out_set"] == number]
        together.sort(key=lambda each: each["scores"]["test_loss"])
        assert [each["rank"] for each in together] == [*range(1, len(together) + 1)]


def test_equal_files_with_other_held_out_rows_are_another_set(week, tmp_path):
    from coterie.data.samples.split_record import SplitRecord

    for name in ("a", "b"):
        shutil.copytree(week / "runs/houses", tmp_path / name)
    record = SplitRecord.read(tmp_path / "a/split.hashes")
    SplitRecord(record.trained, record.held[1:]).write(tmp_path / "b/split.hashes")
    assert {each["held_out_set"] for each in listed(tmp_path).values()} == {1, 2}


def test_the_table_shows_what_differs(in_week):
    cells = {each["Run"]: each for each in RunCatalog(runs=Path("runs")).table()["rows"]}
    assert cells["branch"]["Parent"] == "房价"
    assert (cells["房价"]["Data"], cells["branch"]["Data"]) == ("houses.csv v1", "houses.csv v2")
    assert cells["房价"][SETTINGS] == "lr=0.01 epochs=5 model.width=128"
    assert cells["houses-2"][SETTINGS].startswith("lr=1e-05→0.003 epochs=1→2")
    assert cells["houses"]["Machines"] == "local"
    header, *lines = coterie("runs").splitlines()
    assert header.split()[:4] == ["RUN", "STATE", "BEST", "SCORE"]
    rows = [line for line in lines if " local " in line]
    assert {cell_len(line.partition("local")[0]) for line in rows} == {header.index("MACHINES")}
    assert [line.split() for line in rows] == [" ".join(c.values()).split() for c in _filled(cells)]
    assert "coterie evaluate" in lines[-1]


def _filled(cells):
    return [{k: text or "–" for k, text in each.items()} for each in cells.values()]


def test_settings_get_their_own_line_in_a_narrow_terminal(week):
    table = RunTable({name: RunFacts.read(week / "runs" / name) for name in ("房价", "narrow")})
    assert table.lines(width=80)[2] == "  lr=0.01 epochs=5 model.width=128"


def test_a_change_of_the_training_data_keeps_a_validation_file_comparable(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_table("houses.csv", range(40), wrong=[5])
    write_table("new.csv", range(50, 60))
    coterie("train houses.csv --label price --validation new.csv --epochs 1")
    write_table("houses.csv", range(40))
    coterie("train houses.yaml --epochs 1")
    first, second = listed().values()
    assert first["held_out_set"] == second["held_out_set"] == 1
    assert first["data"]["digest"] != second["data"]["digest"]


def test_samples_from_the_users_code_are_never_ranked(tmp_path):
    train(tmp_path)
    train(tmp_path, lr=0.5)
    runs = listed(tmp_path).values()
    assert [(each["held_out_set"], each["rank"]) for each in runs] == [(None, None)] * 2
    assert [each["settings"] for each in runs] == [{"optimizer.with.lr": lr} for lr in (0.5, 0.1)]


def test_machines_secrets_and_damaged_runs(tmp_path):
    for name, token in (("a", "s3cret"), ("b\x1b", "other")):
        with EventLog(tmp_path / name.replace("\x1b", "") / "events.jsonl") as log:
            log.write("run", agents=3, settings={"script": {"args": ["--token", token, name]}})
            for member in ("agent-0", "agent-1", "laptop"):
                log.write("agent", member=member, state="ready")
            log.write("agent", member="refused", state="joined")
            log.write("changed", settings={"script.args": ["--token earlier", ""]})
    (tmp_path / "damaged").mkdir()
    for name in ("events.jsonl", "job.yaml", "scoring.json", "parent.json", "best.safetensors"):
        (tmp_path / "damaged" / name).write_text("[\n")
    runs = listed(tmp_path)
    assert runs["a"]["machines"] == ["local (2 agents)", "laptop"]
    assert runs["damaged"]["state"] == "cut short"
    text = CliRunner().invoke(app, ["runs", "--runs", str(tmp_path)]).stdout + str(runs)
    assert not any(word in text for word in ("s3cret", "earlier", "\x1b"))


def test_runs_of_all_earlier_formats_are_listed():
    folders = {log.parents[1] for log in STORED.rglob("events.jsonl")}
    assert len(folders) > 10
    for folder in folders:
        runs = listed(folder)
        assert runs.keys() == {log.parent.name for log in folder.glob("*/events.jsonl")}
        assert all(each["duration_s"] > 0 for each in runs.values())


@pytest.mark.cold
def test_listing_imports_no_torch(week):
    code = (
        "import sys; from coterie.cli import app; app(['runs'], standalone_mode=False); "
        "sys.exit('torch' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], cwd=week, capture_output=True, timeout=60)
    assert (done.returncode, done.stdout[:3]) == (0, b"RUN")


def test_evaluate_gives_several_runs_the_scores_that_each_gets_alone(in_week):
    names = ["runs/houses", "房价", "narrow"]
    found = json.loads(coterie(f"evaluate {' '.join(names)} new.csv --json"))
    for name in names:
        alone = json.loads(coterie(f"evaluate {name} new.csv --json"))
        assert found["models"][name].items() <= alone.items()
    assert (found["samples"], found["differences"][0]["verdict"]) == (40, "better")
    lines = coterie(f"evaluate {' '.join(names)} new.csv").splitlines()
    assert lines[0].split() == ["r2", "rmse", "mae"]
    assert lines[1].startswith("房价")
    assert lines[-1].startswith("On 40 samples, 房价 has a better mse than")


def test_evaluate_refuses_two_names_of_one_run(in_week):
    error = coterie("evaluate houses houses-2 new.csv", exit_code=2)
    assert f"For its first, pass {Path('runs/houses')}." in error


def test_evaluate_refuses_runs_that_predict_other_columns(week, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(week / "runs/narrow", "runs/narrow")
    write_table("new.csv", range(60))
    coterie("train new.csv --label area --epochs 1 --name areas")
    assert "on different labels" in coterie("evaluate narrow areas new.csv", exit_code=2)


def test_evaluate_reads_a_folder_of_images_that_has_the_name_of_a_run(tmp_path, monkeypatch):
    from PIL import Image

    monkeypatch.chdir(tmp_path)
    for number in range(12):
        (folder := Path("photos", "ab"[number % 2])).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8), (number % 2 * 200, number, 0)).save(folder / f"{number}.png")
    coterie("train photos --epochs 1")
    coterie("train photos.yaml --epochs 1 --lr 0.01")
    found = json.loads(coterie("evaluate runs/photos photos-2 photos --json"))
    assert ([*found["models"]], found["samples"]) == (["runs/photos", "photos-2"], 12)
    assert {each["held_out_set"] for each in listed().values()} == {1}
