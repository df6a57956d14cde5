"""The coordinator of real ranks, in virtual time."""

from pathlib import Path

import pytest

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.admission import REVOKED
from coterie.cluster.transport.control.file_chunks import split_file
from coterie.cluster.transport.control.rank_messages import (
    RankExit,
    RankOrder,
    RankPlace,
    RanksSaved,
    RankStatus,
    TrainedSoFar,
)
from coterie.launch.start.choose_trainer import script_job
from coterie.scripts.ranks.coordinator.coordinator import RanksCoordinator
from tests.support.refusals import refusal

GB = 10**9
HOME = "agent-0"
DONE, KILLED = RankExit(code=0), RankExit(code=-9, fault="machine")
CUT_OFF = RankExit(code=1, error="connection closed", fault="network")
RAISED = RankExit(code=1, error="KeyError: 'label'")


class Cluster:
    """Agents on separate machines, which follow orders and report what a test tells them to."""

    def __init__(self, speeds=None, ranks=None, past=(), device="cpu", **keys):
        speeds = speeds or {HOME: 1, "pc": 1}
        job = script_job(Path(__file__), [], {"ranks": ranks or len(speeds), **keys})
        self.coordinator = RanksCoordinator(job.with_launcher("torchrun"), len(speeds), None, past)
        self.run, self.now_s, self.device = self.coordinator.run, 100.0, device
        self.run.own_agents = [HOME]
        self.statuses, self.orders, self.events, self.sent = {}, {}, [], []
        self.coordinator.start(self.now_s)
        for name, speed in speeds.items():
            self.join(name, speed, attempt=1 if past else 0)
        self.wait(1)

    def join(self, name, speed=1, attempt=0):
        machine = {"cores": 1, "memory_bytes": 8 * GB, "device": f"{self.device} {name}"}
        self.send(name, messages.Hello(name=name, pid=1, endpoint=f"{name}:0", **machine))
        gpus = ("0",) if self.device == "cuda" else ()
        self.statuses[name] = RankStatus(
            speed=speed, store_endpoint=f"{name}:1", rank_bytes=GB, attempt=attempt, gpus=gpus
        )

    def send(self, name, message):
        self.coordinator.receive(name, message, self.now_s)

    def report(self, name, **fields):
        self.statuses[name] = self.statuses[name].model_copy(update=fields)
        self.send(name, self.statuses[name])

    def train(self, num_steps, **fields):
        self.report(self.run.home, progress=TrainedSoFar(num_steps=num_steps, **fields))

    def save(self, num_steps, files=("model",)):
        attempt = self.run.attempt.number
        self.send(HOME, *split_file(attempt, "model", b"%d" % num_steps))
        self.send(HOME, RanksSaved(attempt=attempt, num_steps=num_steps, files=files, meta={}))

    def wait(self, seconds):
        for _ in range(int(2 * seconds)):
            self.now_s += 0.5
            for name in self.statuses:
                self.report(name)
            self.coordinator.tick(self.now_s)
            for name, order in self.run.outbox.messages:
                if isinstance(order, RankOrder) and name in self.statuses:
                    self.orders[name] = order
                    if order.attempt != self.statuses[name].attempt:
                        self.report(name, attempt=order.attempt, exits={}, progress=None)
            self.events += [{"kind": kind, **fields} for kind, fields in self.run.outbox.events]
            self.sent += self.run.outbox.messages
            self.run.outbox.clear()

    @property
    def ranks(self):
        return self.run.attempt.ranks

    @property
    def screen(self):
        return "\n".join(event.get("text", "") for event in self.events)


def test_faster_machines_get_more_ranks_and_rank_0_stays_at_home():
    cluster = Cluster({HOME: 1, "pc": 4, "mac": 2}, ranks=7)
    assert cluster.ranks == {HOME: [0], "pc": [1, 2, 3, 4], "mac": [5, 6]}
    assert [slot.local_rank for slot in cluster.orders["mac"].slots] == [0, 1]
    assert not cluster.orders["mac"].is_one_machine
    assert "--ranks" not in cluster.screen
    assert "--ranks 7 would use 100%" in Cluster({HOME: 1, "pc": 4, "mac": 2}).screen


def test_ranks_that_share_a_gpu_each_find_it_by_their_local_rank():
    order = Cluster({HOME: 2, "pc": 1}, ranks=3, device="cuda").orders[HOME]
    assert [slot.gpus[slot.local_rank] for slot in order.slots] == ["0", "0"]
    assert order.shares_gpus
    assert not Cluster(device="cuda").orders[HOME].shares_gpus


@pytest.mark.parametrize(
    "report", [{"rank_bytes": 2.5 * GB}, {"exits": {2: RankExit(code=1, fault="memory")}}]
)
def test_ranks_move_if_they_do_not_fit(report):
    cluster = Cluster({HOME: 1, "pc": 4}, ranks=5)
    cluster.report("pc", **report)
    cluster.wait(3)
    assert cluster.ranks == {HOME: [0, 1], "pc": [2, 3, 4]}


def test_the_run_ends_only_when_every_rank_has_ended():
    cluster = Cluster()
    cluster.report(HOME, exits={0: DONE})
    cluster.wait(100)
    assert not cluster.run.is_done
    cluster.report("pc", exits={1: DONE})
    cluster.wait(1)
    assert cluster.run.is_done
    assert not cluster.run.failure


def test_all_ranks_restart_from_the_newest_complete_snapshot():
    cluster = Cluster()
    cluster.train(30)
    cluster.save(10)
    cluster.save(20)
    cluster.save(30, files=("model", "lost"))
    cluster.report(HOME, exits={0: RAISED})  # A script may wrap the error of its collective.
    cluster.report("pc", exits={1: KILLED})
    cluster.wait(3)
    assert [(o.attempt, o.restore_files) for o in cluster.orders.values()] == [(2, ("model",))] * 2
    assert [(n, m.blob) for n, m in cluster.sent if m.kind == "state-chunk"] == [(HOME, b"20")]
    (note,) = cluster.run.summary().notes
    assert note.startswith("Rank 1 on pc was killed by signal 9.")
    assert note.endswith("checkpoint of step 20.")


def test_a_script_that_cannot_be_restored_starts_again_and_the_summary_says_so():
    cluster = Cluster()
    cluster.save(10)
    cluster.train(20, why_not_restorable="It trains a second model.")
    cluster.report("pc", exits={1: KILLED})
    cluster.wait(3)
    assert (cluster.orders[HOME].attempt, cluster.orders[HOME].restore_files) == (2, ())
    assert "its own checkpoint" in cluster.run.summary().notes[0]


def test_a_short_silence_costs_nothing_and_a_long_one_keeps_the_world_size():
    cluster = Cluster()
    del cluster.statuses["pc"]
    cluster.wait(50)
    assert cluster.run.attempt.number == 1
    cluster.wait(15)
    assert cluster.ranks == {HOME: [0, 1]}


@pytest.mark.parametrize("returns", [True, False])
def test_rank_0_moves_only_if_its_agent_stays_away(returns):
    cluster = Cluster()
    del cluster.statuses[HOME]
    cluster.coordinator.handle_loss(HOME, "killed", cluster.now_s)
    cluster.wait(5)
    if returns:
        cluster.join(HOME)
    cluster.wait(10)
    assert cluster.run.attempt.agent_of(0) == (HOME if returns else "pc")


@pytest.mark.parametrize(
    ("end", "words"), [(RAISED, "Rank 1 on pc failed: KeyError"), (DONE, "1 had already ended")]
)
def test_a_mistake_of_the_script_ends_the_run_with_its_cause(end, words):
    cluster = Cluster()
    cluster.report(HOME, exits={0: CUT_OFF})
    cluster.report("pc", is_settling=True)
    cluster.wait(5)
    cluster.report("pc", exits={1: end}, is_settling=False)
    cluster.wait(1)
    assert words in cluster.run.failure
    assert cluster.run.num_attempts == 1


@pytest.mark.parametrize(("steps", "fails"), [([5, 5, 5, 5], True), ([5, 6, 7, 8, 9], False)])
def test_restarts_end_if_training_gets_no_further(steps, fails):
    cluster = Cluster()
    for num_steps in steps:
        cluster.train(num_steps)
        cluster.report("pc", exits={1: KILLED})
        cluster.wait(3)
    assert ("4 times" in cluster.run.failure) == fails == cluster.run.is_done


def test_a_newcomer_that_cannot_run_the_script_does_not_end_the_run():
    cluster = Cluster()
    cluster.train(5)
    cluster.join("new", speed=9)
    cluster.report("pc", exits={1: KILLED})
    cluster.wait(3)
    assert cluster.ranks == {HOME: [0], "new": [1]}
    cluster.report("new", exits={1: RAISED})
    cluster.wait(3)
    assert cluster.ranks == {HOME: [0], "pc": [1]}


def test_an_agent_leaves_after_the_ranks_have_saved():
    cluster = Cluster()
    cluster.train(5)
    cluster.send("pc", messages.LeaveRequest())
    cluster.wait(3)
    assert cluster.orders[HOME].num_save_requests == 1
    assert ("pc", messages.Dismissal()) not in cluster.sent
    cluster.save(6)
    cluster.wait(3)
    assert ("pc", messages.Dismissal()) in cluster.sent
    assert cluster.ranks == {HOME: [0, 1]}


def test_a_time_limit_stops_the_ranks():
    cluster = Cluster(until={"minutes": 1})
    cluster.train(5)
    cluster.wait(61)
    assert cluster.orders[HOME].should_stop
    cluster.report("pc", exits={1: CUT_OFF})
    cluster.report(HOME, exits={0: DONE}, stop_reason="interrupted")
    cluster.wait(1)
    assert cluster.run.end_reason.startswith("minutes")
    assert not cluster.run.failure


def test_a_new_coordinator_keeps_the_running_ranks():
    cluster = Cluster(past=Cluster().events)
    cluster.wait(100)
    assert [(order.attempt, order.slots) for order in cluster.orders.values()] == [(1, ())] * 2


def test_ranks_that_cannot_skip_their_finished_steps_repeat_them():
    cluster = Cluster()
    cluster.save(5)
    assert cluster.orders[HOME].may_skip
    cluster.report(HOME, exits={0: CUT_OFF})
    cluster.report("pc", exits={1: RankExit(code=1, error="It ended early.", fault="skipping")})
    cluster.wait(4)
    assert (cluster.orders[HOME].attempt, cluster.orders[HOME].may_skip) == (2, False)
    assert cluster.orders[HOME].restore_files


def test_the_summary_qualifies_a_restart_that_took_no_step():
    cluster = Cluster()
    cluster.save(10)
    cluster.report("pc", exits={1: KILLED})
    cluster.wait(3)
    cluster.send(HOME, messages.DataWarning(text="It loads its own checkpoint."))
    cluster.report(HOME, exits={0: DONE})
    cluster.report("pc", exits={1: DONE})
    cluster.wait(1)
    _, correction, age = cluster.run.summary().notes
    assert correction == "It loads its own checkpoint."
    assert "may be older" in age


def test_ranks_restart_when_an_agent_has_a_new_address():
    cluster = Cluster()
    cluster.train(30)
    cluster.report("pc", store_endpoint="pc-on-wifi:1")
    cluster.wait(3)
    assert (cluster.run.attempt.number, cluster.ranks) == (2, {HOME: [0], "pc": [1]})


def test_ranks_restart_without_one_end_of_a_broken_link():
    cluster = Cluster({HOME: 1, "mac": 1, "pc": 1})
    cluster.train(30)
    cluster.report("pc", exits={cluster.ranks["pc"][0]: CUT_OFF})
    cluster.wait(3)
    for name, order in cluster.sent:
        if isinstance(order, messages.ProbeHosts):
            hosts = {peer: {name, peer} != {"pc", HOME} for peer in order.endpoints}
            cluster.send(name, messages.HostReachability(hosts=hosts))
    cluster.wait(1)
    assert cluster.ranks.keys() == {HOME, "mac"}
    ((name, notice),) = [each for each in cluster.sent if isinstance(each[1], messages.SetAside)]
    assert (name, notice.reason) == ("pc", f"It cannot connect to {HOME}.")


def test_two_machines_with_the_same_private_address_test_their_link():
    cluster = Cluster({HOME: 1, "mac": 1, "pc": 1})
    for name in ("mac", "pc"):
        agent = cluster.run.membership.members[name]
        agent.hello = agent.hello.model_copy(update={"machine_id": name})
        cluster.report(name, store_endpoint="192.168.1.2:1")
    cluster.wait(3)
    cluster.report("pc", exits={cluster.ranks["pc"][0]: CUT_OFF})
    cluster.wait(3)
    probes = {n: {*m.endpoints} for n, m in cluster.sent if isinstance(m, messages.ProbeHosts)}
    assert probes == {HOME: {"mac", "pc"}, "mac": {HOME, "pc"}, "pc": {HOME, "mac"}}


def test_a_test_of_links_reveals_no_key_of_a_store():
    cluster = Cluster()
    cluster.report(HOME, store_endpoint=f"{HOME}:1#0a0b")
    cluster.wait(3)
    cluster.report("pc", exits={1: CUT_OFF})
    cluster.wait(3)
    probes = {n: m.endpoints for n, m in cluster.sent if isinstance(m, messages.ProbeHosts)}
    assert probes["pc"] == {HOME: f"{HOME}:1"}


@pytest.mark.parametrize("exits", [{}, {1: DONE}])
def test_the_ranks_get_another_store_once_a_machine_is_revoked(exits):
    cluster = Cluster()
    cluster.report("pc", exits=exits)
    del cluster.statuses["pc"]
    cluster.coordinator.reject("pc", REVOKED, cluster.now_s)
    for _ in range(10):  # The agent has not yet learnt that its ranks must end.
        cluster.now_s += 0.5
        cluster.report(HOME)
        cluster.coordinator.tick(cluster.now_s)
    assert cluster.run.attempt is None
    cluster.report(HOME, attempt=0, store_endpoint=f"{HOME}:1#0c0d")
    cluster.wait(1)
    assert cluster.ranks == {HOME: [0, 1]}
    assert cluster.orders[HOME].store_endpoint == f"{HOME}:1#0c0d"


def test_running_ranks_say_which_silent_agent_they_wait_for():
    cluster = Cluster()
    cluster.wait(30)
    assert "waiting" not in cluster.screen
    del cluster.statuses["pc"]
    cluster.wait(7)
    assert "no response from pc" in cluster.screen


def test_ranks_start_again_once_the_old_ones_have_ended_and_the_files_are_exchanged():
    cluster, requests = Cluster(), []

    def exchange(attempt, names):
        requests.append((names, {each.attempt for each in cluster.statuses.values()}))
        return len(requests) > 20

    cluster.run.exchange_files = exchange
    cluster.report("pc", exits={1: KILLED})
    cluster.wait(4)
    assert cluster.run.attempt is None
    cluster.wait(20)
    assert cluster.run.attempt.number == 2
    assert requests == [(["pc"], {0})] * 21


STUCK = {1: RankPlace(where="train.py:12 in __getitem__")}
WAITING = {0: RankPlace(where="train.py:30 in <module>", is_waiting=True)}


def stuck_cluster(**progress):
    cluster = Cluster()
    cluster.train(5, **progress)
    cluster.report(HOME, places=WAITING)
    cluster.report("pc", places=STUCK)
    return cluster


@pytest.mark.slow
def test_a_stall_names_the_rank_that_the_others_wait_for_and_ends_nothing():
    cluster = stuck_cluster()
    cluster.wait(3600)
    assert "Waiting for rank 1 on pc at train.py:12 in __getitem__" in cluster.screen
    assert "rank 0 on agent-0 at" not in cluster.screen
    assert (cluster.run.is_done, cluster.run.num_attempts) == (False, 1)


def test_an_interrupt_ends_stuck_ranks_but_not_those_that_get_further():
    cluster = stuck_cluster()
    cluster.coordinator.stop("interrupted")
    for work in range(20):
        cluster.report("pc", places={1: RankPlace(where="train.py:50 in save", work=work)})
        cluster.wait(10)
    assert not cluster.run.is_done
    cluster.wait(30)
    assert cluster.run.is_done
    assert "stops waiting for rank 1 on pc" in cluster.screen


def test_an_interrupt_waits_for_the_handlers_of_all_ranks():
    cluster = stuck_cluster(has_handler=True, why_not_restorable="It is sharded.")
    cluster.coordinator.stop("interrupted")
    cluster.wait(1)
    assert all(order.should_terminate for order in cluster.orders.values())
    cluster.report(HOME, exits={0: RankExit(code=143)})
    cluster.wait(20)
    assert not cluster.run.is_done
    cluster.report("pc", exits={1: DONE})
    cluster.wait(2)
    assert cluster.run.is_done
    assert "cannot restore" in cluster.run.summary().notes[-1]


def test_a_script_that_ends_because_a_machine_leaves_has_not_finished():
    cluster = stuck_cluster(has_handler=True, why_not_restorable="It is sharded.")
    cluster.send("pc", messages.LeaveRequest())
    cluster.wait(2)
    assert cluster.orders[HOME].should_terminate
    assert ("pc", messages.Dismissal()) not in cluster.sent
    cluster.report(HOME, exits={0: DONE})
    cluster.report("pc", exits={1: DONE})
    del cluster.statuses["pc"]
    cluster.wait(3)
    assert (cluster.run.is_done, cluster.ranks) == (False, {HOME: [0, 1]})


@pytest.mark.parametrize(("origins", "fails"), [("abcdefgh", False), ("aaaaa", True)])
def test_a_script_that_resumes_itself_gets_further_with_each_new_checkpoint(origins, fails):
    cluster = Cluster()
    for origin in origins:
        if not cluster.run.is_done:
            cluster.train(5, origin=origin)
            cluster.report("pc", exits={1: KILLED})
            cluster.wait(3)
    assert cluster.run.is_done == fails


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_ranks_that_disagree_fall_back_on_coterie_s_checkpoint_or_stop(has_snapshot):
    cluster = Cluster()
    if has_snapshot:
        cluster.save(5)
    cluster.report("pc", exits={1: RankExit(code=1, error="They differ.", fault="checkpoint")})
    cluster.wait(3)
    assert (cluster.orders[HOME].restore_from == "coterie") == has_snapshot
    assert ("They differ." in cluster.run.failure) != has_snapshot


def test_coterie_s_checkpoint_outlives_a_script_that_resumes_itself():
    cluster = Cluster()
    cluster.save(10)
    cluster.train(2, why_not_restorable="It loads its own.", has_passed_over=True)
    cluster.report("pc", exits={1: KILLED})
    cluster.wait(3)
    assert cluster.orders[HOME].restore_files == ("model",)


def test_agents_may_leave_in_order_any_number_of_times():
    cluster = Cluster({"pc": 1})
    cluster.run.own_agents = []
    cluster.wait(1)
    for _ in range(6):
        cluster.send("pc", messages.LeaveRequest())
        del cluster.statuses["pc"]
        cluster.wait(3)
        cluster.join("pc")
        cluster.wait(2)
    assert (cluster.run.failure, cluster.run.num_attempts) == ("", 7)


@pytest.mark.parametrize("obstacle", ["", "It has no wrapper."])
def test_progress_says_whether_the_ranks_can_resume(obstacle):
    cluster = Cluster()
    cluster.train(5, why_not_restorable=obstacle)
    [progress] = [fields for kind, fields in cluster.run.outbox.events if kind == "progress"]
    assert progress["can_resume"] == (not obstacle)


def test_no_backup_gets_the_variables_of_ranks_that_may_not_share_data():
    cluster = Cluster(share_data=False, backup_on="pc")
    assert refusal("real-ranks/backup_on") in cluster.run.failure
    assert not cluster.run.num_attempts


@pytest.mark.parametrize("is_end", [False, True])
def test_a_rank_that_is_lost_after_rank_0_has_finished_fails_the_run(is_end):
    cluster = Cluster()
    cluster.train(8)
    saved = RanksSaved(attempt=1, num_steps=8, files=("model",), meta={"is_end": is_end})
    cluster.send(HOME, *split_file(1, "model", b"8"))
    cluster.send(HOME, saved)
    del cluster.statuses["pc"]
    cluster.coordinator.handle_loss("pc", "it is silent", cluster.now_s)
    cluster.wait(10)
    assert cluster.run.failure.startswith("pc was lost after rank 0") == is_end
