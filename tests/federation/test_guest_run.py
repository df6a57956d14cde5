import errno
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load

from coterie.config.guest_data import GuestDataFile
from coterie.errors import JobError
from coterie.federation.guest_run import MEMORY_FILE, GuestRun
from coterie.federation.messages import TO_GUEST, FinalModel, Train, decode, encode
from coterie.federation.own_data import OwnData
from coterie.federation.shared_values import to_bytes
from coterie.runs import recorder
from coterie.runs.checkpoints import checkpoint
from coterie.training.serialization import unpack_state
from tests.support.federations import SmallFederation, net, samples

MODULE = SmallFederation.__module__


def take_part(terms, folder, requests, holdout=0.2):
    """What a guest sends; Ctrl-C comes after the last request."""

    def receive():
        if not requests:
            raise KeyboardInterrupt
        return requests.pop(0)

    data, sent = (
        OwnData(
            GuestDataFile(train=f"{MODULE}:samples", holdout=holdout), terms, terms.job_at(".")
        ),
        [],
    )
    connection = SimpleNamespace(join=id, receive=receive, send=sent.append)
    GuestRun("ann", data, [MODULE, __name__], folder, len).take_part(connection)
    return sent


def test_a_guest_that_leaves_and_returns_keeps_its_personal_head(tmp_path):
    owner = SmallFederation(personal=["2.*"]).owner
    terms, payload = owner.terms(), to_bytes(owner.first_values_N)
    train = Train(ticket=1, round=1, payload=payload)
    final = FinalModel(ticket=2, counted=(1, 1.0), payload=payload)
    first, again, _ = take_part(terms, tmp_path / "stays", [train, train, final])
    assert again is first
    with pytest.raises(KeyboardInterrupt):
        take_part(terms, tmp_path / "returns", [train])
    for name in ("returns", "new"):
        take_part(terms, tmp_path / name, [final])
    models = {f.name: checkpoint.load(f).files["model.safetensors"] for f in tmp_path.iterdir()}
    assert models["stays"] == models["returns"] != models["new"]


def test_a_personal_head_survives_new_keys_but_stays_with_its_run(tmp_path):
    owner = SmallFederation(personal=["2.*"]).owner
    payload = to_bytes(owner.first_values_N)
    final = FinalModel(ticket=2, counted=(1, 1.0), payload=payload)
    same, other = (owner.terms().model_copy(update={"budget_id": each}) for each in "ab")
    take_part(same, tmp_path / "first", [Train(ticket=1, round=1, payload=payload), final])
    take_part(same, tmp_path / "resumed", [final])
    take_part(other, tmp_path / "other", [final])
    models = {f.name: checkpoint.load(f).files["model.safetensors"] for f in tmp_path.iterdir()}
    assert models["first"] == models["resumed"] != models["other"]


def test_a_guest_keeps_the_final_model_until_its_disk_has_space(tmp_path, monkeypatch):
    write, errors = checkpoint._write, [OSError(errno.ENOSPC, "No space left on device")] * 2

    def write_unless_full(*args):
        if errors:
            raise errors.pop()
        write(*args)

    monkeypatch.setattr(checkpoint, "_write", write_unless_full)
    monkeypatch.setattr(recorder, "SPACE_RETRY_S", 1e-3)
    owner = SmallFederation().owner
    final = FinalModel(ticket=1, payload=to_bytes(owner.first_values_N))
    take_part(owner.terms(), tmp_path, [final])
    assert checkpoint.load(tmp_path).files["model.safetensors"]


def test_other_installed_code_and_another_model_are_refused(tmp_path):
    terms = SmallFederation().owner.terms()
    with pytest.raises(JobError, match="differs from the federation's: it has 23 values"):
        take_part(terms.model_copy(update={"layout": "other"}), tmp_path, [])
    terms.job["task"]["model"] = "math:hypot"
    with pytest.raises(JobError, match="--allow math"):
        take_part(terms, tmp_path, [])


def frozen_net():
    model = net()
    model[0].requires_grad_(False)
    return model


def test_a_guest_with_other_frozen_weights_is_refused(tmp_path):
    terms = SmallFederation(model=frozen_net).owner.terms()
    terms.job["task"]["model"] = f"{__name__}:frozen_net"
    with pytest.raises(KeyboardInterrupt):
        take_part(terms, tmp_path, [])
    terms.job["seed"] += 1
    with pytest.raises(JobError, match=r"differ from the federation's: 0\.weight, 0\.bias"):
        take_part(terms, tmp_path, [])


def remembering_net():
    def remember(layer, inputs):
        layer.largest.copy_(inputs[0].max())

    model = net()
    model.register_buffer("largest", torch.zeros(()))
    model.register_forward_pre_hook(remember)
    return model


def test_checking_and_scoring_private_records_leaves_no_trace_in_the_model(tmp_path):
    privacy = {"epsilon": 8, "unit": "record", "noise": 4}
    owner = SmallFederation(model=remembering_net, privacy=privacy).owner
    terms = owner.terms()
    terms.job["task"]["model"] = f"{__name__}:remembering_net"
    take_part(terms, tmp_path, [FinalModel(ticket=1, payload=to_bytes(owner.first_values_N))])
    assert load(bytes(checkpoint.load(tmp_path).files["model.safetensors"]))["largest"] == 0


def test_a_restarted_guest_keeps_its_residual_and_uses_the_servers_rate(tmp_path):
    job = {
        "strategy": "chain(ErrorFeedback(TopK(0.25)), Reduce())",
        "scheduler": {"call": "torch.optim.lr_scheduler:ExponentialLR", "with": {"gamma": 0.5}},
    }
    run = SmallFederation(job=job, data={"ann": samples()}, download="int8")
    requests, answer_of = [], run.link.answer_of
    run.link.answer_of = lambda name, request: requests.append(request) or answer_of(name, request)
    run.play(2)
    for request in requests:
        with pytest.raises(KeyboardInterrupt):
            take_part(run.owner.terms(), tmp_path, [decode(TO_GUEST, encode(request))], holdout=0)
    memory = unpack_state(checkpoint.load(tmp_path).files[MEMORY_FILE])
    ((residual_P, _),), ((simulated_P, _),) = (
        memory[2].values(),
        run.link.guests["ann"].memory[2].values(),
    )
    assert torch.equal(residual_P, simulated_P)
