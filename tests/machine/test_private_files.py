"""What Coterie derives from a private file is as private as that file."""

import os
import stat

import pytest

from coterie.machine.files.private_files import as_private_as, denied_bits
from tests.support.image_jobs import run as run_command

pytestmark = pytest.mark.skipif(os.name == "nt", reason="Windows has no permission bits.")


@pytest.fixture(autouse=True)
def _usual_umask():
    before = os.umask(0o022)
    yield
    assert os.umask(before) == 0o022


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize("named", ["data/cats/1.png", "data"])
@pytest.mark.parametrize(
    ("file_mode", "folder_mode", "bits"),
    [(0o644, 0o755, 0), (0o600, 0o755, 0o077), (0o640, 0o755, 0o007), (0o644, 0o700, 0o077)],
)
def test_a_file_or_one_of_its_folders_decides(tmp_path, named, file_mode, folder_mode, bits):
    (file := tmp_path / "data/cats/1.png").parent.mkdir(parents=True)
    file.touch(file_mode)
    (tmp_path / "data").chmod(folder_mode)
    assert denied_bits([tmp_path / named, tmp_path / "missing"], tmp_path / "new/out") == bits


def test_an_earlier_output_becomes_private_before_it_is_overwritten(tmp_path):
    (data := tmp_path / "data").touch(0o600)
    (out := tmp_path / "out").touch(0o644)
    with as_private_as([data], out):
        assert mode_of(out) == 0o600


@pytest.mark.slow
@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_the_run_and_its_predictions_and_exports_follow_the_table(tmp_path, monkeypatch, mode):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "patients.csv").write_text(
        "age,ill\n" + "".join(f"{n % 9},{n % 9 > 4}\n" for n in range(60))
    )
    (tmp_path / "patients.csv").chmod(mode)
    (tmp_path / "new.csv").write_text("age\n3\n")
    run_command("train", "patients.csv", "--label", "ill", "--agents", "1", "--epochs", "1")
    run_command("predict", "patients", "new.csv", "--out", "out.csv")
    run_command("export", "patients", "--to", "safetensors", "--out", "model.safetensors")
    assert mode_of(tmp_path / "runs/patients") == (0o700 if mode == 0o600 else 0o755)
    assert mode_of(tmp_path / "out.csv") == mode_of(tmp_path / "model.json") == mode
