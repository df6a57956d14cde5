import pytest

from coterie.config.guest_data import load_guest_data
from coterie.errors import JobError


def test_paths_are_relative_to_the_data_file(tmp_path):
    (tmp_path / "rows.CSV").touch()
    (tmp_path / "my.yaml").write_text("train: rows.CSV\ntest: mine:samples")
    data = load_guest_data(str(tmp_path / "my.yaml"))
    assert data.source(data.train) == tmp_path.resolve() / "rows.CSV"
    assert data.source(data.test).call == "mine:samples"


@pytest.mark.parametrize(
    ("text", "error"),
    [("train: a.csv", "Check the path"), ("trian: x", "mean 'train'")],
)
def test_mistakes_are_named(tmp_path, text, error):
    (tmp_path / "my.yaml").write_text(text)
    with pytest.raises(JobError, match=error):
        load_guest_data(str(tmp_path / "my.yaml"))
