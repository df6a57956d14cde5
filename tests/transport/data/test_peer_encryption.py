"""Traffic between machines can be neither read nor modified. Loopback addresses are the hosts."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
import torch

from coterie.errors import Aborted
from coterie.transport.data import peer_channel, peer_mesh
from coterie.transport.data.peer_channel import RECORD_BYTES, PeerChannel, RecordCipher
from coterie.transport.data.peer_mesh import DIRECT, MeshListener, Route
from tests.transport.data.test_process_group import Peer, form, results

SECRET = memoryview(b"a gradient that nobody else may read")
FORWARD, BACKWARD = Route(DIRECT, 0, 1), Route(DIRECT, 1, 0)


def connect(*listeners):
    contacts = [listener.contact for listener in listeners]
    with ThreadPoolExecutor(2) as threads, closing(listeners[0]), closing(listeners[1]):
        return results([threads.submit(m.connect, contacts, i) for i, m in enumerate(listeners)])


def two_hosts():
    return MeshListener("127.0.0.1", True), MeshListener("127.0.0.2", True)


def on_the_wire(sender: PeerChannel, receiver: PeerChannel) -> bytes:
    sender.write(SECRET)
    return receiver._socket.recv(1000)


@pytest.mark.parametrize(
    ("host", "wishes", "is_readable"),
    [
        ("127.0.0.2", (True, True), False),
        ("127.0.0.2", (False, True), False),
        ("127.0.0.2", (False, False), True),
        ("127.0.0.1", (True, True), True),
    ],
)
def test_traffic_that_leaves_the_machine_is_encrypted(host, wishes, is_readable):
    first, second = connect(MeshListener("127.0.0.1", wishes[0]), MeshListener(host, wishes[1]))
    assert (SECRET in on_the_wire(first[FORWARD], second[FORWARD])) == is_readable


def test_no_two_records_share_a_key_and_a_nonce():
    meshes = [connect(*two_hosts()) for _ in range(2)]
    records = [
        on_the_wire(mesh[route.sender][route], mesh[route.receiver][route])
        for mesh in meshes
        for route in [*mesh[0]] * 2
    ]
    assert len(set(records)) == 16


@pytest.mark.parametrize("change", ["modified", "repeated", "reflected"])
def test_a_changed_message_is_refused(change):
    first, second = connect(*two_hosts())
    record, target = bytearray(on_the_wire(first[FORWARD], second[FORWARD])), bytearray(len(SECRET))
    sender, receiver = first[FORWARD], second[FORWARD]
    if change == "modified":
        record[20] ^= 1
    elif change == "repeated":
        sender._socket.sendall(record)
        receiver.read_into(memoryview(bytearray(len(SECRET))))
    else:
        sender, receiver = second[BACKWARD], first[BACKWARD]
    sender._socket.sendall(record)
    with pytest.raises(ConnectionError, match="modified on the network"):
        receiver.read_into(memoryview(target))
    assert not any(target)


def test_both_ends_replace_their_key_at_the_same_record(monkeypatch):
    lasting = RecordCipher(bytes(32))
    unchanged = [lasting.encrypt(SECRET, b"") for _ in range(3)]
    monkeypatch.setattr(peer_channel, "RECORDS_PER_KEY", 2)
    sender, receiver = RecordCipher(bytes(32)), RecordCipher(bytes(32))
    records = [sender.encrypt(SECRET, b"") for _ in range(3)]
    assert [a == b for a, b in zip(records, unchanged, strict=True)] == [True, True, False]
    assert [receiver.decrypt(record, b"") for record in records] == [SECRET] * 3


def test_connections_without_a_token_do_not_disturb_a_group(monkeypatch):
    monkeypatch.setattr(peer_mesh, "MAX_STRANGERS", 1)
    listeners = two_hosts()
    with ExitStack() as stack:
        for greeting in (b"", b"GET /", bytes(100)) * 4:
            stranger = socket.create_connection(("127.0.0.1", listeners[0].contact.port))
            stack.enter_context(stranger).sendall(greeting)
        first, second = connect(*listeners)
    first[FORWARD].write(SECRET)
    assert [*map(bytes, second[FORWARD].read_records(len(SECRET)))] == [SECRET]
    assert first[FORWARD]._socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


@pytest.fixture(params=[2, 3, 5])
def hosts(request):
    """The first two agents share a machine, unless there are only two."""
    numbers = (1, 2) if request.param == 2 else (1, *range(1, request.param))
    peers = [Peer(f"127.0.0.{number}", f"agent-{i}") for i, number in enumerate(numbers)]
    form(peers)
    yield peers
    for peer in peers:
        peer.close()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64])
def test_sums_are_right_at_every_size(hosts, dtype):
    generator = torch.Generator().manual_seed(0)
    for size in (0, 1, 4096, 4097, RECORD_BYTES // 2, RECORD_BYTES + 7):
        columns_NM = torch.randint(9, (size, len(hosts)), generator=generator).to(dtype)
        expected_N = columns_NM.sum(1)
        results([p.begin(p.transport.all_reduce, columns_NM[:, i]) for i, p in enumerate(hosts)])
        assert all(torch.equal(total_N, expected_N) for total_N in columns_NM.T)


def test_small_and_large_parts_can_be_exchanged_together(hosts):
    sizes = (3, 300_000, 0, 4096, 4097)[: len(hosts)]
    parts = [tuple(torch.arange(n) + 0.125 * i for n in sizes) for i in range(len(hosts))]
    received = results([p.begin(p.transport.all_to_all, parts[i]) for i, p in enumerate(hosts)])
    torch.testing.assert_close(received, [*zip(*parts, strict=True)], rtol=0, atol=0)


def test_a_direct_message_passes_a_waiting_sum(hosts):
    first, *others = hosts
    work = first.transport.start_all_reduce(total := torch.ones(1))
    first.begin(first.transport.send, others[0].name, torch.tensor([7.0]))
    assert others[0].transport.receive(first.name, torch.zeros(1)) == 7
    results([p.begin(p.transport.all_reduce, torch.ones(1)) for p in others])
    first.transport.wait(work)
    assert total == len(hosts)


def test_vectors_of_different_lengths_abort(hosts):
    begun = [p.begin(p.transport.all_reduce, torch.ones(1 + i)) for i, p in enumerate(hosts)]
    assert all(isinstance(work.exception(60), Aborted) for work in begun)
