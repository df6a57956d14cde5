import numpy as np
import pytest

from coterie.sync.privacy.secure_sum import PHASES, ProtocolError, SumClient, SumServer


def first_client_at(phase):
    clients = {name: SumClient(np.zeros(40_000, np.int64)) for name in "abcd"}
    server = SumServer("abcd", 40_000)
    for _ in range(PHASES.index(phase)):
        for name, request in server.requests().items():
            server.accept(name, clients[name].answer(request))
        server.close_phase()
    return clients["a"], server.requests()["a"]


def test_masks_fill_all_bits_and_never_repeat():
    masked = b"".join(c.answer(request) for c, request in map(first_client_at, ["masked"] * 2))
    assert len(np.unique(np.frombuffer(masked, np.int64))) == 80_000
    bits = np.unpackbits(np.frombuffer(masked, np.uint8)).reshape(-1, 64)
    assert np.abs(bits.mean(axis=0) - 0.5).max() < 0.02


def test_a_vector_stays_masked_when_its_own_mask_is_removed():
    client, request = first_client_at("masked")
    masked = np.frombuffer(client.answer(request), np.int64).copy()
    client._keys.add_mask(masked, client._own_seed, -1)
    assert len(np.unique(masked)) == len(masked)


@pytest.mark.parametrize("phase", PHASES)
def test_a_retry_gets_the_same_bytes(phase):
    client, request = first_client_at(phase)
    assert client.answer(request) == client.answer(request)


def test_it_never_reveals_both_shares_of_another():
    client, request = first_client_at("unmask")
    client.answer(request)
    with pytest.raises(ProtocolError, match="no further request"):
        client.answer(bytes([1, 2, 3]))


@pytest.mark.parametrize("survivors", [[1], [1, 2], [1, 2, 2], [2, 3, 4], [1, 2, 9]])
def test_a_false_list_of_survivors_ends_its_part(survivors):
    client, request = first_client_at("unmask")
    for sent in (bytes(survivors), request):
        with pytest.raises(ProtocolError):
            client.answer(sent)


def test_it_refuses_a_cohort_of_two():
    client, request = first_client_at("keys")
    with pytest.raises(ProtocolError, match="expected 3 to 50 guests, found 2"):
        client.answer(request[:-1] + bytes([2]))


@pytest.mark.parametrize("phase", ["shares", "masked"])
def test_it_refuses_a_request_of_another_sum(phase):
    with pytest.raises(ProtocolError):
        first_client_at(phase)[0].answer(first_client_at(phase)[1])
