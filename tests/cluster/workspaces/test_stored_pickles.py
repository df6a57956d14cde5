"""The absolute paths in a checkpoint lead into the project, wherever its job has run."""

import hashlib
import zipfile
from pathlib import Path

import pytest
import torch

from tests.support.started_job import Started, project, submit  # noqa: F401

pytestmark = pytest.mark.usefixtures("project")


def state_in(folder):
    paths = {"dirpath": str(folder / "模型"), "best": {str(folder / "a.ckpt"): torch.tensor(0.5)}}
    return {
        "weights": [torch.arange(5.0), torch.ones(3, 7)],
        "path": Path(str(folder), "b"),
        **paths,
    }


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 5])
def test_a_job_with_paths_in_its_checkpoint_is_done_on_another_machine(protocol):
    job = Started(submit())
    folder = job.enter()
    torch.save(state_in(folder), folder / "last.ckpt", pickle_protocol=protocol)
    assert (job.end(), job.outcome) == ("", "done")
    for mmap in (False, True):
        loaded = torch.load("last.ckpt", mmap=mmap, weights_only=False)
        assert repr(loaded) == repr(state_in(Path.cwd()))
    assert {each.data_ptr() % 64 for each in loaded["weights"]} == {0}
    with zipfile.ZipFile("last.ckpt") as archive:
        assert archive.testzip() is None


@pytest.mark.slow
def test_a_checkpoint_whose_checksum_is_stored_stays_as_it_is():
    job = Started(submit())
    folder = job.enter()
    torch.save(state_in(folder), path := folder / "last.ckpt")
    (folder / "sum").write_text(hashlib.sha256(path.read_bytes()).hexdigest())
    assert "paths in last.ckpt" in job.end()
    assert job.outcome == "repeat"
