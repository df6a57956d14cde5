import json

import pytest

from coterie.errors import CoterieError, JobError
from coterie.federation.terms import TERMS_FILE, AgreedTerms, Terms, describe_terms
from tests.support.federations import SmallFederation, small_job


def terms_of(guests=3, privacy=None, **settings):
    return Terms.of(small_job({"guests": guests, **settings}, privacy=privacy, root="/secret"))


def test_terms_name_neither_other_guests_nor_the_owners_data():
    text = terms_of(["ann", "bob"], rule="fltrust", trusted="own:trusted").model_dump_json()
    assert [word for word in ("bob", "own:", "secret") if word in text] == []


def test_only_what_concerns_a_guest_needs_a_new_consent():
    assert terms_of().digest == terms_of(9, rule="median").digest
    assert terms_of().digest != terms_of(share_scores=False).digest


@pytest.mark.parametrize("privacy", [None, {"secure_aggregation": True}])
def test_a_guest_reads_what_leaves(privacy):
    terms = terms_of(privacy=privacy)
    text = "\n".join(describe_terms(terms, terms.job_at("."), "ann"))
    assert ("training loss" in text) == ("number of your" in text) == (privacy is None)


def test_terms_bring_no_script_and_no_folder():
    terms = terms_of()
    terms.job.update(script={"path": "x.py"}, root="/elsewhere")
    assert (terms.job_at("here").script, terms.job_at("here").root) == (None, "here")
    terms.job["task"] = 5
    with pytest.raises(CoterieError, match="terms are incomplete"):
        terms.job_at("here")


def test_the_terms_that_an_earlier_release_stored_keep_their_consent(tmp_path):
    agreed = AgreedTerms(run_id="a1", name="ann", terms=SmallFederation().owner.terms())
    stored = agreed.model_dump(mode="json")
    terms = stored["terms"]
    del terms["job"]["task"]["blocks"], terms["job"]["task"]["stages"]
    del terms["signature"]["processor_files"], terms["signature"]["unstored_weights"]
    for key in ("download", "scored_by", "split"):
        del terms["job"]["federation"][key]
    (tmp_path / TERMS_FILE).write_text(json.dumps(stored))
    kept = AgreedTerms.read(tmp_path, "a1").terms
    assert kept.digest == agreed.terms.digest
    assert kept.job_at(".") == agreed.terms.job_at(".")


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
