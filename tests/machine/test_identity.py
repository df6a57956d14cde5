"""A machine keeps its key, and no other machine has it."""

from concurrent.futures import ThreadPoolExecutor

from coterie.machine.host.identity import fingerprint


def test_machines_differ_if_their_homes_or_their_disks_do(tmp_path):
    machines = [("home", "disk"), ("home", "other disk"), ("other home", "disk")]
    first, again = (
        [fingerprint([tmp_path / home], [tmp_path / disk]) for home, disk in machines]
        for _ in range(2)
    )
    assert first == again
    assert len(set(first)) == 3


def test_folders_that_cannot_be_written_are_skipped(tmp_path):
    (unusable := tmp_path / "file").touch()
    disks = [unusable / "disk", tmp_path / "disk"]
    assert fingerprint([unusable / "home"], disks) == fingerprint([], disks[1:])
    assert fingerprint([tmp_path], disks[:1]) != fingerprint([tmp_path], disks[:1])


def test_agents_that_start_together_agree(tmp_path):
    with ThreadPoolExecutor(8) as threads:
        found = threads.map(lambda _: fingerprint([tmp_path / "a"], [tmp_path / "b"]), range(8))
        assert len(set(found)) == 1
