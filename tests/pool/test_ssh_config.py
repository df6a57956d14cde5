"""The tunnel has the user's SSH settings without their forwards, according to the real `ssh -G`."""

import shutil
import subprocess
import threading

import pytest

from coterie.errors import JobError
from coterie.pool.hosts import ssh_config, tunnels
from coterie.pool.hosts.records import Host, Hosts

pytestmark = pytest.mark.skipif(not shutil.which("ssh"), reason="This test needs OpenSSH.")
CONFIG = """
Host other
  Include "{folder}/other"
Host laptop
  iNcLuDe={folder}/missing "{folder}/目录 one/*" # the user's own
  Port 2222
  "LocalForward" 9001 127.0.0.1:1
Match final
  RemoteForward = 9002 127.0.0.1:1
"""


@pytest.fixture
def options(tmp_path, monkeypatch):
    """Return the tunnel's options for a user whose only configuration file has some text."""
    path = tmp_path / "config"
    ssh_command = ssh_config.ssh_command
    monkeypatch.setattr(ssh_config, "_files", lambda: [path])
    monkeypatch.setattr(  # The last -F counts.
        ssh_config,
        "ssh_command",
        lambda to, words, *rest: ssh_command(to, words, f"-F{path}", *rest),
    )

    def options(text):
        path.write_text(text, "utf-8")
        return ssh_config.options_without_forwards("laptop", [], tmp_path / "copies")

    return options


@pytest.mark.processes
def test_included_files_keep_their_meaning(tmp_path, options):
    (tmp_path / "other").write_text("Host *\nUser other")
    (tmp_path / "目录 one").mkdir()
    (tmp_path / "目录 one/a").write_bytes(b"User me\r\nDynamicForward 9003\r\nHost else\n# \xff")
    (tmp_path / "目录 one/b").write_text('User late\nIdentityFile "/my key"')
    command = ["ssh", "-G", *options(CONFIG.format(folder=tmp_path)), "laptop"]
    settings = subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()
    assert {"user me", "port 2222", "identityfile /my key"} <= {*settings}
    assert not [line for line in settings if line.startswith(ssh_config.FORWARDS)]


@pytest.mark.processes
def test_a_configuration_without_forwards_for_the_machine_is_not_copied(options):
    assert options("Host other\nDynamicForward 9003") == []


@pytest.mark.processes
def test_a_copy_with_other_settings_is_refused(options, monkeypatch):
    monkeypatch.setattr(ssh_config, "_files", list)
    with pytest.raises(JobError, match="alias that has no forwards"):
        options("Port 2222\nDynamicForward 9003")
    with pytest.raises(JobError, match="Bad configuration option"):
        options("Prot 2222")


def test_a_slow_configuration_does_not_stall_the_pool(tmp_path, monkeypatch):
    may_fail = threading.Event()
    threads = []

    def read_slowly(*_):
        threads.append(threading.current_thread())
        may_fail.wait(60)
        raise JobError("It hangs.")

    monkeypatch.setattr(tunnels, "options_without_forwards", read_slowly)
    (hosts := Hosts(tmp_path)).save(host := Host(name="laptop", destination="laptop"))
    kept = tunnels.Tunnels(hosts, "127.0.0.1:7391")
    for now_s in (0, 1000):
        kept.keep(now_s)
    assert not hosts.problem(host)
    may_fail.set()
    kept._attempts[host.id].starter.join()
    assert (len(threads), hosts.problem(host)) == (1, "It hangs.")
