import pytest

from coterie.errors import JobError
from coterie.federation.edge_terms import TERMS_FILE, AgreedTerms
from tests.support.federations import SmallFederation


def test_terms_are_kept_and_folders_of_others_refused(tmp_path):
    agreed = AgreedTerms(run_id="a1", name="ann", terms=SmallFederation().owner.terms())
    agreed.write(tmp_path)
    assert AgreedTerms.read(tmp_path, "a1").terms.digest == agreed.terms.digest
    for change in ({"run_id": "b2"}, {"name": "bob"}):
        with pytest.raises(JobError, match="it belongs to"):
            agreed.model_copy(update=change).write(tmp_path)
    (tmp_path / TERMS_FILE).write_bytes(b"\xff{")
    with pytest.raises(JobError, match="damaged"):
        AgreedTerms.read(tmp_path, "a1")
    (tmp_path / TERMS_FILE).rename(tmp_path / "job.yaml")
    with pytest.raises(JobError, match="another run or job"):
        agreed.write(tmp_path)
