"""A restarted script is checked before it trains on, and destroys no earlier result."""

import pytest
import torch

from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.ranks.kept_files import settle_kept_files
from tests.support.followed_ranks import Attempt, assert_same_files, write_script

pytestmark = pytest.mark.processes

LOOP = """
for epoch in range(first, 4):
    loader.sampler.set_epoch(epoch)
    for batch in loader:
        train(batch + torch.randn(3))
    if rank == 0:
        torch.save([net.state_dict(), optimizer.state_dict(), epoch + 1], "last.pt")
        if epoch == 0:
            torch.save(net.state_dict(), "out/best.pt")
"""
SET_UP = """
import shutil
first = 0
rank or os.makedirs("out", exist_ok=True)
"""
RESUMES = """
if os.path.exists("last.pt") and {condition}:
    weights, state, first = torch.load("last.pt")
    {load}
"""
LOAD_ALL = "net.load_state_dict(weights), optimizer.load_state_dict(state)"
CLEARS = {
    "rmtree": "rank or (shutil.rmtree('out'), os.mkdir('out'))\n",
    "subprocess": "rank or os.system('rm -r out; mkdir out')\n",
    "rename": "rank or (shutil.rmtree('old', True), os.rename('out', 'old'), os.mkdir('out'))\n",
}


def script(folder, *parts):
    return write_script(folder, SET_UP + "".join(parts) + LOOP)


def resumes(condition="True", load=LOAD_ALL):
    return RESUMES.format(condition=condition, load=load)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return Attempt(folder / "cwd", script(folder), is_followed=False).succeed().cwd


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stopped")
    return Attempt(folder / "cwd", script(folder), until={"steps": 15}).succeed()


@pytest.fixture
def restart(stopped, tmp_path):
    def start(*parts, **settings):
        attempt = stopped.resumed(tmp_path / "run", known=("last.pt", "out/best.pt"), **settings)
        attempt.script = script(tmp_path, *parts)
        return attempt

    return start


def assert_unchanged(run, stopped, names=("last.pt", "out/best.pt")):
    for name in names:
        assert (run.cwd / name).read_bytes() == (stopped.cwd / name).read_bytes()


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.slow] * (at > 1)) for at, name in enumerate(CLEARS)],
)
def test_a_set_up_that_empties_its_folder_deletes_no_result(restart, stopped, plain, name):
    run = restart(CLEARS[name], skips=True).succeed()
    assert_same_files(run.cwd, plain)
    assert_unchanged(run, stopped, ["out/best.pt"])
    assert not run.kept.exists()


def test_a_script_that_resumes_itself_gets_back_what_its_set_up_deleted(restart, stopped):
    run = restart(CLEARS["rmtree"], resumes(), restore_from="script").succeed()
    assert "its own checkpoint" in run.reports("warning")[0]
    assert_unchanged(run, stopped, ["out/best.pt"])
    assert settle_kept_files(run.kept.parent, run.cwd) == []


@pytest.mark.parametrize("lag", [0, 1], ids=["same-epoch", "repeats-an-epoch"])
def test_a_script_that_resumes_itself_goes_on_to_coterie_s_checkpoint(restart, plain, lag):
    """Its own checkpoint lacks the random generator."""
    run = restart(CLEARS["rmtree"], resumes(), f"first -= {lag}\n").succeed()
    (warning,) = set(run.reports("warning"))
    assert "passes on from there to Coterie's checkpoint of step 15" in warning
    assert run.reports("progress")[-1]["num_steps"] == 24
    assert_same_files(run.cwd, plain)
    assert_same_files(run.cwd / "out", plain / "out")


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [12, 15], ids=["between-epochs", "within-an-epoch"])
def test_a_script_that_peeks_and_repeats_its_saved_epoch_gives_the_same(tmp_path, num_steps):
    loop = """
first = torch.load("last.pt") if os.path.exists("last.pt") else 0
for epoch in range(first, 4):
    next(iter(loader))
    loader.sampler.set_epoch(epoch)
    for batch in loader:
        train(batch + torch.randn(3))
    rank or torch.save(epoch, "last.pt")
"""
    path = write_script(tmp_path, loop)
    plain = Attempt(tmp_path / "plain", path, is_followed=False).succeed()
    first = Attempt(tmp_path / "first", path, until={"steps": num_steps}).succeed()
    assert_same_files(first.resumed(tmp_path / "run").succeed().cwd, plain.cwd)


def test_a_script_that_was_set_back_further_stays_at_its_own_checkpoint(restart):
    run = restart(resumes(), "first -= 2\n").succeed()
    assert run.reports("progress")[-1]["has_passed_over"]


@pytest.mark.slow
def test_a_counter_that_has_returned_to_its_first_value_is_restored(tmp_path):
    loop = """
first = count = 0
if os.path.exists("last.pt"):
    first, count = torch.load("last.pt")
for epoch in range(first, 3):
    for batch in loader:
        train(batch, count := (count + 1) % 4)
    rank or torch.save([epoch + 1, count], "last.pt")
"""
    path = write_script(tmp_path, loop)
    plain = Attempt(tmp_path / "plain", path, is_followed=False).succeed()
    first = Attempt(tmp_path / "first", path, until={"steps": 8}, every_s=0).succeed()
    assert_same_files(first.resumed(tmp_path / "run").succeed().cwd, plain.cwd)


def test_a_script_that_starts_over_leaves_its_earlier_results_in_the_run(restart, stopped):
    run = restart("torch.manual_seed(1)")
    run.restore = None
    (warning,) = settle_kept_files(run.succeed().kept.parent, run.cwd)
    assert str(run.kept) in warning
    for name in run.known:
        assert (run.kept / name).read_bytes() == (stopped.cwd / name).read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("load", "has_snapshot", "words"),
    [(LOAD_ALL, True, "different weights"), ("pass", False, "the loop indices 2 and 0")],
)
def test_ranks_that_have_loaded_different_states_take_no_step(
    restart, stopped, load, has_snapshot, words
):
    run = restart(CLEARS["rmtree"], resumes("rank == 0", load))
    run.restore = run.restore if has_snapshot else None
    assert all(run.run().codes)
    assert "OwnCheckpointFailed" in run.reports("error")[0]
    assert words in run.reports("error")[0]
    assert not run.reports("progress")
    assert_unchanged(run, stopped)


def test_coterie_s_checkpoint_can_replace_the_script_s(restart, plain):
    finds = "assert not any('last' in str(e) for e in [*os.listdir(), *os.scandir()])\n"
    run = restart(finds, CLEARS["rmtree"], resumes(), restore_from="coterie", skips=True).succeed()
    assert not run.reports("warning")
    assert_same_files(run.cwd, plain)
    assert_same_files(run.cwd / "out", plain / "out")


def test_a_damaged_checkpoint_of_the_script_is_recognised(restart):
    run = restart(resumes())
    (run.cwd / "last.pt").write_bytes(b"PK")
    assert "after it had read last.pt" in run.run().reports("error")[0]


def test_other_weights_that_come_from_no_earlier_file_are_no_resume(restart, plain):
    run = restart("net.load_state_dict({k: v + 1 for k, v in net.state_dict().items()})\n")
    run.skips = True
    assert not run.succeed().reports("warning")
    assert_same_files(run.cwd, plain)


def test_an_uncertain_resume_stops_until_an_option_decides(restart, stopped):
    warm_start = resumes(load="net.load_state_dict(weights); first = 0")
    run = restart(CLEARS["rmtree"], warm_start).run()
    assert "--restore-from script" in run.reports("error")[0]
    assert "--restore-from coterie" in run.reports("error")[0]
    assert not run.reports("snapshot")
    assert_unchanged(run, stopped)
    run.restore_from = "script"
    assert run.succeed().reports("progress")[-1]["num_steps"] == 24


@pytest.mark.parametrize(("num_steps", "is_replaced"), [(2, False), (8, True)])
def test_coterie_s_checkpoint_stays_until_the_script_has_passed_it(restart, num_steps, is_replaced):
    run = restart(resumes(), until={"steps": num_steps}, restore_from="script").run()
    assert run.reports("stop") == [f"steps {num_steps} reached {num_steps}"]
    assert bool(run.reports("snapshot")) == is_replaced


def test_sigterm_reaches_the_script_after_coterie_has_saved(tmp_path, plain):
    handler = """
import signal, sys
def save(*_):
    torch.save(net.state_dict(), f"handled-{rank}")
    sys.exit(0)
signal.signal(signal.SIGTERM, save)
"""
    first = Attempt(tmp_path / "first", script(tmp_path, handler), stops=True, terminates=True)
    first.succeed()
    assert [each["is_restorable"] for each in first.reports("snapshot")] == [True]
    torch.testing.assert_close(*(torch.load(first.cwd / f"handled-{rank}") for rank in (0, 1)))
    assert_same_files(first.resumed(tmp_path / "run").succeed().cwd, plain)


@pytest.mark.smoke
def test_sigterm_before_the_first_step_waits_for_the_first_checkpoint(tmp_path):
    set_up = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
with torch.no_grad():
    for _ in torch.utils.data.DataLoader([0]):
        time.sleep(1)  # The rank notices SIGTERM during this evaluation.
"""
    run = Attempt(tmp_path / "run", script(tmp_path, set_up), stops=True, terminates=True).succeed()
    assert [each["is_restorable"] for each in run.reports("snapshot")] == [True]


def test_a_flag_that_the_handler_sets_does_not_stop_the_resumed_script(tmp_path):
    loop = """
import signal
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
for epoch in range(3):
    for batch in loader:
        train(batch)
    if signals:
        raise SystemExit
"""
    path = write_script(tmp_path, loop)
    first = Attempt(tmp_path / "first", path, stops=True, terminates=True, every_s=0).succeed()
    assert first.reports("progress")[-1]["num_steps"] == 6
    run = first.resumed(tmp_path / "run").succeed()
    assert run.reports("progress")[-1]["num_steps"] == 18


def test_a_rank_that_died_in_its_set_up_gets_its_deleted_files_back(restart, stopped):
    run = restart(CLEARS["rmtree"], "dist.barrier(), os._exit(9)\n").run()
    assert not (run.cwd / "out/best.pt").exists()
    assert settle_kept_files(run.kept.parent, run.cwd) == []
    assert_unchanged(run, stopped)


@pytest.mark.slow
def test_repeated_steps_add_their_lines_to_a_log_once(tmp_path):
    loop = """
table = open(f"table-{rank}.txt", "w")
for epoch in range(3):
    for index, batch in enumerate(loader):
        train(batch)
        print(epoch, index, file=table)
        with open(f"log-{rank}.txt", "a") as log:
            print(epoch, index, file=log)
        if (epoch, index) == (2, 0) and os.path.exists("../fails"):
            dist.barrier(), os._exit(9)
table.close()
"""
    path = write_script(tmp_path, loop)
    plain = Attempt(tmp_path / "plain", path, is_followed=False).succeed()
    (tmp_path / "fails").touch()
    first = Attempt(tmp_path / "first", path).run()
    (tmp_path / "fails").unlink()
    run = first.resumed(tmp_path / "run").succeed()
    assert_same_files(run.cwd, plain.cwd)
    assert settle_kept_files(run.kept.parent, run.cwd) == []


def test_a_script_that_may_have_loaded_shards_of_different_steps_stops(restart):
    run = restart(resumes(), "rank and torch.load('out/best.pt')\n", outdated=("out/best.pt",))
    run.restore = None
    assert "parts of different checkpoints" in run.run().reports("error")[0]


@pytest.mark.parametrize(("folder", "is_named"), [("out", False), ("out-12-00", True)])
def test_a_new_folder_beside_that_of_the_earlier_results_is_named(restart, folder, is_named):
    run = restart(f"os.makedirs({folder!r}, exist_ok=True)\n")
    warnings = "".join(run.succeed().reports("warning"))
    assert (f"created the folder {folder}, but what it saved" in warnings) == is_named


def test_a_private_file_that_is_put_back_is_not_shared(restart):
    run = restart(CLEARS["rmtree"])
    (run.cwd / "out/notes.txt").write_text("private")
    run.succeed()
    assert (run.cwd / "out/notes.txt").read_text() == "private"
    files = WrittenFiles(run.cwd, run.cwd / ".coterie")
    assert (files.own("out/notes.txt"), files.own("out/best.pt").state) == (None, "finished")


WITHIN_EPOCHS = """
first, skip = torch.load("last.pt") if os.path.exists("last.pt") else (0, 0)
for epoch in range(first, 4):
    for index, batch in enumerate(loader):
        if index >= skip:
            train(batch)
            if (rank, epoch, index) == (0, 1, 3):
                torch.save([epoch, index + 1], "last.pt")
    skip = 0
"""


@pytest.mark.slow
def test_a_script_whose_checkpoint_is_newer_than_coterie_s_stays_at_its_own(tmp_path):
    path = write_script(tmp_path, WITHIN_EPOCHS)
    first = Attempt(tmp_path / "first", path, until={"steps": 11}, every_s=0).succeed()
    run = first.resumed(tmp_path / "run")
    run.restore = first.folder / "step-8"
    assert run.succeed().reports("progress")[-1]["has_passed_over"]


@pytest.mark.slow
def test_a_script_that_clears_its_resume_point_on_the_way_is_not_set_back_to_it(tmp_path):
    path = write_script(tmp_path, WITHIN_EPOCHS)
    first = Attempt(tmp_path / "first", path, until={"steps": 13}).succeed()
    (error, *_) = first.resumed(tmp_path / "run").run().reports("error")
    assert "SkippingFailed" in error
    assert "`skip`" in error
