"""The files that earlier runs have pinned or left behind are still recognised."""

import pytest

from coterie.data.pretrained.base_model import check_weights_digest, weights_digest
from coterie.data.pretrained.file_digests import file_digest, joined_digest
from coterie.errors import JobError
from coterie.runs.folder.written_files import RECORDS_FOLDER, remove_records


def test_a_digest_of_all_safetensors_files_still_pins_a_base_model(tmp_path):
    paths = [tmp_path / "consolidated.safetensors", tmp_path / "model.safetensors"]
    for path in paths:
        path.write_text(path.name)
    revision = joined_digest(map(file_digest, paths))
    assert revision != weights_digest(tmp_path)
    check_weights_digest(tmp_path, revision)
    paths[1].write_text("other weights")
    with pytest.raises(JobError, match="base model has changed"):
        check_weights_digest(tmp_path, revision)


def test_former_folders_are_deleted_with_the_records(tmp_path):
    for name in ("copied", "moves"):
        (tmp_path / RECORDS_FOLDER / name).mkdir(parents=True)
    remove_records(tmp_path)
    assert list(tmp_path.iterdir()) == []
