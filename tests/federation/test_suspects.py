import pytest

from coterie.federation.suspects import Suspects


@pytest.mark.parametrize("bad", ["a", "j", "ce", "abi"])
def test_all_honest_guests_are_cleared_and_only_others_named(bad):
    suspects, named, cleared = Suspects(), set(), set()
    for _ in range(80):
        cohort = suspects.admit(set("abcdefghij") - named, 5)
        assert len(cohort) >= 5
        if cohort & set(bad):
            named.add(suspects.accuse(cohort))
        else:
            suspects.clear(cleared := cohort)
    assert (named - {None}, cleared) == (set(bad), set("abcdefghij") - set(bad))
