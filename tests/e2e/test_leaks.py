"""No marked secret, sample or weight is readable on the network, or stays on a joined machine.

Each test records all packets between two hosts whose network has no way out, and afterwards
searches the joined host's disk, including its temporary folder.
"""

import json
import re
import shutil
import signal
from contextlib import contextmanager

import pytest
import yaml

from tests.support.private_network import CODE, private_network
from tests.support.warm_start import WARM_RANKS

pytestmark = [
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("tcpdump"), reason="This test needs tcpdump."),
]

# As float32, each group of four bytes is a number between 0.5 and 2.
SAMPLE, WEIGHT, GUEST_SAMPLE = b"Sam?ple?471?1ab?", b"Wei?ght?471?2cd?", b"Gue?st-?471?3ef?"
UNSHARED, SECRET, LAST_PACKET = b"Record-4714-positive", b"open-sesame-4715", b"last-packet-4716"
TASK = f"""
import os, torch

def floats(data):
    return torch.frombuffer(bytearray(data), dtype=torch.float32)

def net():
    layers = [torch.nn.Linear(4, 4) for _ in range(3)]
    for layer in layers:  # The learning rate is too small to change these.
        layer.weight.data.copy_(floats(bytes.fromhex("{WEIGHT.hex()}")))
    return torch.nn.Sequential(*layers)

def samples():
    with open("samples.bin", "rb") as file:
        inputs = floats(file.read()).view(-1, 8)[:, :4] + torch.zeros(1)
    inputs[1::2] = torch.rand(len(inputs) // 2, 4, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, torch.arange(len(inputs)) % 4)
"""
JOB = {
    "name": "small",
    "task": {"model": "shop:net", "train": "shop:samples", "test": "shop:samples"},
    "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 1e-12}},
    "batch": 16,
    "until": {"steps": 20},
}
RANKS = """
import shop, torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(shop.net())
optimizer = torch.optim.SGD(model.parameters(), 1e-12)
for inputs in torch.utils.data.DataLoader(torch.ones(32, 4), 8):
    model(inputs).sum().backward(), optimizer.step()
if dist.get_rank() == 0:
    with open("errors.csv", "w") as errors:
        errors.write(open("patients.csv").read())
    torch.save(model.state_dict(), "last.pt")
dist.barrier()
model.load_state_dict(torch.load("last.pt"))
dist.barrier()
"""
SHARED_BATCHES = """
import coterie, os, shop, sys, torch

assert "TOKEN" in os.environ or len(sys.argv) == 1
data = coterie.shared_dataset("train", shop.samples)
me, model = coterie.join(), shop.net()
loader = torch.utils.data.DataLoader(data, 16)
model, optimizer, loader = me.prepare(model, torch.optim.SGD(model.parameters(), 1e-12), loader)
for epoch in me.epochs(2):
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
"""
RESUMED = (
    SHARED_BATCHES.replace("me.epochs(2)", "me.epochs(3)")
    + """\
    with open("log.txt", "a") as log:
        log.write(str(epoch))
    torch.save(model.state_dict(), "last.pt")
    if os.path.exists("patients.csv"):
        with open("errors.csv", "w") as errors:
            errors.write(open("patients.csv").read())
"""
).replace("\ndata =", '\nos.path.exists("last.pt") and print("finds a checkpoint")\ndata =')
SECRET_ONLY = "--secret", "TOKEN"
DECLARED = *SECRET_ONLY, "--input", "samples.bin"
USE_ALL = "--set", "agents.use_all=true"
BOTH = "--invite", "--agents", 1, "--wait", 1, *USE_ALL


def write_job(host, **changes):
    (host.folder / "job.yaml").write_text(yaml.safe_dump(JOB | changes))


def on_disk(host, marker):
    return [path for path in host.disk.rglob("*") if path.is_file() and marker in path.read_bytes()]


@contextmanager
def watched_hosts(tmp_path, readable=()):
    """Yield two hosts, and check afterwards that only the `readable` markers were sent openly."""
    with private_network(tmp_path, "owner", "laptop") as (owner, laptop):
        (owner.folder / "shop.py").write_text(TASK)
        (owner.folder / "samples.bin").write_bytes(SAMPLE * 2 * 128)
        (owner.folder / "patients.csv").write_bytes(UNSHARED)
        write_job(owner)
        owner.env |= {"TOKEN": SECRET.decode(), **WARM_RANKS}
        # A socket's path must be short, so the host gets a temporary folder at the usual place.
        (laptop.disk / "tmp").mkdir()
        laptop.shell(f"mount --bind {laptop.disk / 'tmp'} /var/tmp")
        laptop.env["TMPDIR"] = "/var/tmp"
        capture = tmp_path / "capture.pcap"
        options = "-i", "eth0", "-n", "-U", "--immediate-mode", "-B", 65536, "-Z", "root"
        tcpdump = owner.launch("tcpdump", *options, "-l", "--print", "-w", capture)
        tcpdump.await_output("listening on eth0")

        yield owner, laptop

        send = f"sendto({LAST_PACKET!r}, ({owner.address!r}, 9))"
        laptop.python("-c", f"import socket; socket.socket(type=socket.SOCK_DGRAM).{send}").wait()
        tcpdump.await_output(rf"{owner.address}\.9: UDP")
        tcpdump.process.send_signal(signal.SIGINT)
        tcpdump.wait()
        assert re.search(r"^0 packets dropped by kernel", tcpdump.output, re.MULTILINE)
        packets = capture.read_bytes()
        markers = SAMPLE, WEIGHT, GUEST_SAMPLE, UNSHARED, SECRET, LAST_PACKET, b"def samples"
        assert {each for each in markers if each in packets} == {LAST_PACKET, *readable}
        assert not on_disk(laptop, UNSHARED) + on_disk(laptop, SECRET)
        # A file that the owner has sent with --input stays in a private cache for later jobs.
        assert all(path.match("workspaces/cache/*") for path in on_disk(laptop, SAMPLE))
        assert not on_disk(owner, GUEST_SAMPLE)


def run_together(owner, laptop, *words, join=("--accept-code",)):
    run = owner.start(*words)
    agent = laptop.start("join", run.await_output(CODE)[1], *join)
    assert (run.wait(), agent.wait()) == (0, 0), run.output + agent.output
    return run.output


@pytest.mark.parametrize("encrypts", [True, False])
def test_real_ranks(tmp_path, encrypts):
    """The case without encryption shows that the capture would reveal a marker."""
    with watched_hosts(tmp_path, readable=() if encrypts else [WEIGHT]) as (owner, laptop):
        (owner.folder / "train.py").write_text(RANKS)
        option = "--no-share-data" if encrypts else "--no-encrypt"
        run_together(owner, laptop, "run", "--invite", "--ranks", 2, *USE_ALL, option, "train.py")
        assert (laptop.folder / "last.pt").exists()
        assert (owner.folder / "errors.csv").read_bytes() == UNSHARED


@pytest.mark.parametrize(
    "words", [["train.py"], [*DECLARED, "train.py", "1"], [*SECRET_ONLY, "train.py", "1"]]
)
def test_shared_batches(tmp_path, words):
    with watched_hosts(tmp_path) as (owner, laptop):
        (owner.folder / "train.py").write_text(SHARED_BATCHES)
        run_together(owner, laptop, "run", "--invite", "--agents", 0, *words)


def test_a_resumed_script_brings_only_the_files_that_it_reads(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        (owner.folder / "train.py").write_text(RESUMED)
        owner.run("run", "--agents", 1, "--set", "until.steps=12", "train.py")
        assert (owner.folder / "errors.csv").exists()
        words = "--resume", "--invite", "--agents", 0, "--set", "until.steps=99", "train.py"
        assert "finds a checkpoint" not in run_together(owner, laptop, "run", *words)
        assert (owner.folder / "log.txt").read_text().startswith("01")
        assert (laptop.folder / "log.txt").exists()


def test_a_job(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        write_job(owner, strategy="all-reduce")
        assert re.search("ready +laptop", run_together(owner, laptop, "up", "job.yaml", *BOTH))


def test_separate_tasks(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        tasks = dict.fromkeys("ab", JOB["task"])
        write_job(owner, task={"kind": "separate", "tasks": tasks})
        (laptop.folder / "samples.bin").write_bytes(bytes(32 * 128))
        run_together(owner, laptop, "up", "job.yaml", "--invite", "--agents", 0)


def test_a_split_model(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        write_job(owner, task=JOB["task"] | {"blocks": ".", "stages": 2})
        output = run_together(
            owner, laptop, "up", "job.yaml", "--invite", "--agents", 1, "--wait", 1
        )
        assert "laptop" in output


def test_a_federation(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        optimizer = {"call": "torch.optim:SGD"}  # An unchanged model would be refused.
        write_job(
            owner, federation={"guests": ["laptop"]}, until={"rounds": 2}, optimizer=optimizer
        )
        (laptop.folder / "shop.py").write_text(TASK)
        (laptop.folder / "samples.bin").write_bytes(GUEST_SAMPLE * 2 * 128)
        (laptop.folder / "data.yaml").write_text("train: shop:samples")
        words = "federate", "job.yaml", "--invite"
        run_together(owner, laptop, *words, join=("--data", "data.yaml", "--yes"))


def test_batch_inference(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        owner.run("train", "job.yaml", "--agents", 1)
        row = json.dumps([*memoryview(SAMPLE).cast("f")])
        (owner.folder / "rows.jsonl").write_text(f"{row}\n" * 50)
        words = "predict", "small", "rows.jsonl", "--out", "out.jsonl", "--invite", "--agents", 0
        run_together(owner, laptop, *words)
        assert len((owner.folder / "out.jsonl").read_text().splitlines()) == 50


def test_a_server_whose_replica_is_revoked(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        owner.run("train", "job.yaml", "--agents", 1)
        server = owner.start("serve", "small", "--invite", "--replicas", 0)
        laptop.start("join", server.await_output(CODE)[1], "--stay", "--accept-code")
        server.await_output("laptop ready")
        body = json.dumps({"instances": [[*memoryview(SAMPLE).cast("f")]]}).encode()
        url = "http://127.0.0.1:8080/v1/models/small:predict"
        client = owner.python("-c", f"import urllib.request as r; r.urlopen({url!r}, {body!r})")
        assert client.wait() == 0, client.output
        owner.run("pairings", "--revoke", "laptop")
        server.await_output("laptop (lost|left)")


def test_real_ranks_whose_machine_is_revoked(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        wait = 'print("waiting")\nwhile not os.path.exists("revoked"):\n    time.sleep(0.1)\n'
        (owner.folder / "train.py").write_text(f"import os, time\n{RANKS}{wait}")
        run = owner.start("run", "--invite", "--ranks", 2, *USE_ALL, "train.py")
        laptop.start("join", run.await_output(CODE)[1], "--stay", "--accept-code")
        run.await_output("waiting")
        owner.run("pairings", "--revoke", "laptop")
        run.await_output("agent-0 runs ranks 0 and 1")
        (owner.folder / "revoked").touch()
        assert run.wait() == 0, run.output


def test_a_paired_machine_with_a_parameter_server_and_a_queued_job(tmp_path):
    with watched_hosts(tmp_path) as (owner, laptop):
        write_job(owner, strategy="parameter-server")
        run = owner.start("up", "job.yaml", *BOTH)
        staying = laptop.start("join", run.await_output(CODE)[1], "--stay", "--accept-code")
        assert run.wait() == 0, run.output + staying.output
        (owner.folder / "train.py").write_text(SHARED_BATCHES)
        owner.start("pool").await_output("The pool is running")
        while "laptop" not in owner.run("queue"):
            assert staying.process.poll() is None, staying.output
        owner.run("submit", "--on", "laptop", *DECLARED, "run", "train.py", "1")
        owner.run("wait")
        assert "Joining the job" in staying.output
        staying.process.terminate()
        assert staying.wait() == 0
