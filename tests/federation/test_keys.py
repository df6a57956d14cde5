from coterie.federation.keys import load_or_make_guest_keys


def test_guests_are_added_removed_and_given_new_keys_while_others_keep_theirs(tmp_path):
    secret, before = load_or_make_guest_keys(tmp_path, ["ann", "bob", "cy"])
    (tmp_path / "bob.guest.key").unlink()
    same_secret, after = load_or_make_guest_keys(tmp_path, ["ann", "bob", "di"])
    assert (same_secret, after["ann"]) == (secret, before["ann"])
    assert after.keys() == {"ann", "bob", "di"}
    assert len({*before.values(), *after.values()}) == 5
    assert {path.stat().st_mode & 0o077 for path in tmp_path.iterdir()} == {0}
