import pytest

from coterie.errors import CoterieError
from coterie.federation.terms import Terms, describe_terms
from tests.support.federations import small_job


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
