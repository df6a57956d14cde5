"""Shared state is uploaded once and by all agents, and local agents upload nothing."""

from __future__ import annotations

from collections import Counter

import pytest
import torch
from pydantic import ValidationError
from safetensors.torch import load
from torch import nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.messages import StateChunk
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.agents.runtime.file_sender import FileSender
from coterie.runs.checkpoints import file_data
from coterie.runs.checkpoints.best_weights import BEST_FILE
from coterie.runs.checkpoints.file_data import blocks_of
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.training.snapshot import MODEL_FILE
from tests.engines.conftest import INPUTS, TARGETS, accuracy, adam, job, world
from tests.support.resume_state import resume_state

WIDTH = 200
MODEL_BYTES = 4 * (WIDTH + 9) * WIDTH


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch):
    monkeypatch.setattr("coterie.cluster.transport.control.file_offers.MIN_OFFERED_BYTES", 1)
    monkeypatch.setattr("coterie.runs.checkpoints.pieces.PIECE_BYTES", 4096)
    monkeypatch.setattr("coterie.runs.checkpoints.pieces.SLOT_BYTES", 1024)
    monkeypatch.setattr("coterie.rounds.coordinator.state_cost.MAX_REQUEST_BYTES", 4096)
    monkeypatch.setattr("coterie.rounds.agents.runtime.file_sender.PIECES_PER_MESSAGE", 50)
    monkeypatch.setattr("coterie.rounds.agents.frozen_weights.MIN_FROZEN_BYTES", 1)


@pytest.fixture(autouse=True)
def copied(monkeypatch):
    """The content of each file when an agent last copied it."""
    contents, copy = {}, FileSender.copy

    def recording(sender, files):
        contents.update({name: b"".join(parts) for name, parts in files.items()})
        return copy(sender, files)

    monkeypatch.setattr(FileSender, "copy", recording)
    return contents


def network(is_frozen):
    middle = nn.Linear(WIDTH, WIDTH).requires_grad_(not is_frozen)
    return nn.Sequential(nn.Linear(4, WIDTH), middle, nn.Linear(WIDTH, 3))


class Uploading(Simulation):
    """A run whose uploads take time. `alter` may change or drop the messages of agents."""

    def __init__(self, strategy="all-reduce", local="", folder=None, is_frozen=False, **fields):
        pairs, metrics = TensorDataset(INPUTS, TARGETS), {"accuracy": accuracy}
        task = Supervised("t", lambda: network(is_frozen), pairs, pairs, metrics=metrics)
        given = job(strategy, **{"num_epochs": 1, "agents": {"use_all": True}, **fields})
        super().__init__(given, LearnerSetup(task, adam), world())
        self.coordinator.run.own_agents, self.coordinator.run.staging_folder = [*local], folder
        self.sent_bytes, self.best, self._busy_until_s = Counter(), [], Counter()
        self.bytes_per_s = dict.fromkeys("abc", 1e6)
        self.alter = lambda name, message: message
        flush = self._driver.flush

        def flushing(now_s):
            weights = self.coordinator.run.outbox.best_weights
            self.best += [b"".join(blocks_of(data)) for _, data in weights]
            flush(now_s)

        self._driver.flush = flushing

    def _handle_startup_message(self, name, agent, message):
        super()._handle_startup_message(name, agent, message)
        if agent.worker and agent.welcome.staging_folder:
            agent.worker.file_sender.staging_folder = self.coordinator.run.staging_folder

    def _send_to_coordinator(self, name, message):
        send = super()._send_to_coordinator

        def arrive():
            if name in self._agents and (altered := self.alter(name, message)):
                self.sent_bytes[name] += len(getattr(message, "blob", b""))
                send(name, altered)

        if not isinstance(message, StateChunk):
            return arrive()
        start_s = max(self._now_s, self._busy_until_s[name])
        self._busy_until_s[name] = start_s + len(message.blob) / self.bytes_per_s[name]
        return self._schedule(self._busy_until_s[name] - self._now_s, arrive)

    def once(self, sender, after_bytes, action):
        """Pass one chunk of an agent through `action`."""

        def alter(name, message):
            if name == sender and self.sent_bytes[name] >= after_bytes and hasattr(message, "blob"):
                self.alter = lambda name, message: message
                return action(message)
            return message

        self.alter = alter

    def finish(self, copied=None):
        """Run to the end, check the stored files, and return the checkpoint's agents."""
        self.outcome = outcome = self.run(120)
        assert (self.coordinator.run.is_done, self.coordinator.run.failure) == (True, "")
        saved = resume_state(outcome.checkpoints[-1])
        members = saved.meta["members"]
        if copied is not None:
            names = [MODEL_FILE, *(f"state/{name}.safetensors" for name in members)]
            assert saved.files == {name: copied[name] for name in names}
            assert self.best[-1] == copied[BEST_FILE]
        assert not any(outcome.workers[name].file_sender.open_offers() for name in members)
        return "".join(sorted(members))

    def offences(self):
        return " ".join(e["reason"] for e in self.outcome.events if e["kind"] == "offence")


@pytest.mark.parametrize(("strategy", "num_vectors"), [("all-reduce", 3), ("local-sgd(2)", 7)])
def test_equal_tensors_are_sent_once_and_in_equal_shares(copied, strategy, num_vectors):
    run = Uploading(strategy)
    assert run.finish(copied) == "abc"
    share_bytes = num_vectors * MODEL_BYTES / 3
    assert run.sent_bytes == pytest.approx(dict.fromkeys("abc", share_bytes), rel=0.15)


def test_a_slow_link_carries_less(copied):
    run = Uploading()
    run.bytes_per_s["a"] = 1e5
    run.finish(copied)
    assert run.sent_bytes["a"] < run.sent_bytes["b"] / 3


def test_all_agents_upload_the_best_weights_during_training():
    run = Uploading(num_epochs=3)
    run.coordinator.start(0.0)
    run._send_heartbeats()
    while not run.best:
        run._process_next_event()
    assert run.sent_bytes == pytest.approx(dict.fromkeys("abc", MODEL_BYTES / 3), rel=0.2)


@pytest.mark.parametrize("is_memory_short", [False, True])
def test_nothing_that_a_local_agent_has_is_sent(copied, tmp_path, monkeypatch, is_memory_short):
    if is_memory_short:
        monkeypatch.setattr(file_data, "MAX_MEMORY_BYTES", 0)
        monkeypatch.setattr(file_data, "memory_available_bytes", lambda: 0)
    run = Uploading(local="c", folder=tmp_path)
    assert run.finish(copied) == "abc"
    assert run.sent_bytes["c"] == 0
    assert run.sent_bytes.total() < MODEL_BYTES / 4  # headers and random states


def test_staged_files_do_not_pile_up(copied, tmp_path):
    run = Uploading(local="bc", folder=tmp_path, num_epochs=2, checkpoint_every_s=0.1)
    run.finish(copied)
    assert len(run.outcome.checkpoints) > 2
    saved = run.outcome.checkpoints[-1].files["state/a.safetensors"]
    assert saved.draft.finish().path.read_bytes() == copied["state/a.safetensors"]
    del saved
    run.outcome.checkpoints.clear()
    others = set(tmp_path.iterdir()) - {run.outcome.best_weights.path}  # The outcome holds those.
    assert len(others) <= 1


def test_a_local_agent_that_cannot_write_uploads(copied, tmp_path):
    run = Uploading(local="c", folder=tmp_path / "no" / "folder")
    assert run.finish(copied) == "abc"
    assert run.sent_bytes["c"] > 3 * MODEL_BYTES


@pytest.mark.parametrize("local", ["", "c"])
def test_frozen_weights_are_uploaded_at_most_once(tmp_path, local):
    run = Uploading(local=local, folder=tmp_path, is_frozen=True)
    run.finish()
    stored = load(resume_state(run.outcome.checkpoints[-1]).files[MODEL_FILE])
    torch.testing.assert_close(stored, run.outcome.workers["a"].learner.weights(), atol=0, rtol=0)
    assert max(run.sent_bytes.values()) < MODEL_BYTES * (0.15 if local else 0.5)


@pytest.mark.slow
@pytest.mark.parametrize("after_bytes", [0, 30_000, 140_000])
@pytest.mark.parametrize("name", "ac")
def test_the_others_finish_the_save_of_a_dead_agent(copied, name, after_bytes):
    run = Uploading()
    run.once(name, after_bytes, lambda _: run._inject_fault(Fault(name, 0.0)))
    assert run.finish(copied) == "abc".replace(name, "")
    assert run.sent_bytes.total() < 3.5 * MODEL_BYTES


@pytest.mark.parametrize(
    "fault", [Fault("", 0.0, 0.2, kind="coordinator"), Fault("a", 0.0, 8.0, kind="stop")]
)
def test_a_save_survives_an_interruption(copied, fault):
    run = Uploading()
    run.once("a", 10_000, lambda _: run._inject_fault(fault))
    assert "bc" in run.finish(copied)


def test_a_lost_response_is_requested_again(copied):
    run = Uploading()
    run.once("b", 10_000, lambda _: None)
    assert run.finish(copied) == "abc"


def test_a_damaged_piece_is_not_stored(copied):
    run = Uploading()
    run.once("b", 30_000, lambda chunk: chunk.model_copy(update={"blob": chunk.blob[::-1]}))
    assert run.finish(copied) == "ac"
    assert "differs from its SHA-256" in run.offences()


def test_a_remote_agent_cannot_name_a_file_of_the_coordinator(copied, tmp_path):
    (file := tmp_path / ("a" * 32)).write_text("another agent's state")
    run, claim = Uploading(local="a", folder=tmp_path), {"is_staged": True, "token": file.name}
    run.alter = lambda name, message: (
        message.model_copy(update=claim) if (name, type(message)) == ("b", FileOffer) else message
    )
    assert run.finish(copied) == "ac"
    assert "only local agents" in run.offences()
    assert file.exists()
    with pytest.raises(ValidationError):
        FileOffer(token="../own.key", file=BEST_FILE, ticket=1, is_staged=True)


def test_best_weights_that_were_lost_with_an_agent_are_evaluated_again():
    run = Uploading("chain(Timed(2), Reduce(), Outer(1.0))", num_epochs=2)

    def kill_the_sender(name, message):
        if getattr(message, "file", "") != BEST_FILE:
            return message
        run.alter = lambda other, message: other != name and message
        return run._schedule(0.0, lambda: run._inject_fault(Fault(name, 0.0)))

    run.alter = kill_the_sender
    run.finish()
    first, second, _ = (event for event in run.outcome.events if event["kind"] == "scores")
    assert first["metrics"] == second["metrics"]
    assert "had not sent its best weights" in str(run.outcome.events)
