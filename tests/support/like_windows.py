"""Source code that removes from a Python process on Linux what Windows lacks."""

LIKE_WINDOWS = """
import functools, importlib, os, pathlib, pkgutil, signal, socket, sys, tempfile, threading
import asyncio, filelock, mmap, multiprocessing.popen_spawn_posix, multiprocessing.queues, time
import psutil, pydantic, rich.live, safetensors.torch, scipy.optimize, torch, typer.testing
import sklearn.base, sklearn.utils.validation, torch.distributed, yaml, zmq, zmq.auth.thread
import gymnasium, matplotlib.figure, uvicorn.protocols.http.httptools_impl, zmq.utils.monitor
from torch import nn

net = nn.Linear(2, 2)  # torch loads more of itself with the first step
net(torch.ones(1, 2)).sum().backward()
torch.optim.SGD(net.parameters(), lr=0.1).step()

socket.socketpair = functools.partial(socket.socketpair, socket.AF_UNIX)  # Windows emulates it.
for name in "fcntl grp pty pwd resource termios tty".split():
    sys.modules[name] = None
LACKING = {
    os: "PRIO_PROCESS chown fchmod fork forkpty getegid geteuid getgid getpgid getpriority getuid "
    "killpg nice register_at_fork sched_getaffinity sched_setaffinity setpriority setsid "
    "uname wait3 wait4 pread preadv pwrite getloadavg fdatasync",
    signal: "SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGSTOP SIGUSR1 SIGUSR2 pthread_sigmask "
    "setitimer sigwait sigtimedwait",
    socket: "AF_UNIX MSG_DONTWAIT MSG_NOSIGNAL MSG_MORE TCP_NOTSENT_LOWAT TCP_USER_TIMEOUT",
    time: "pthread_getcpuclockid clock_gettime",
    mmap: "MADV_DONTNEED",
}
for module, names in LACKING.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
signal.SIGBREAK, signal.CTRL_BREAK_EVENT = 21, 1
sys.platform = "win32"
socket.socket.sendmsg = socket.socket.recvmsg = None
open_path = pathlib.Path.open

def without_kernel(path, *args, **options):
    if path.parts[1:2] in (("proc",), ("sys",)):
        raise FileNotFoundError(2, "No such file or directory", str(path))
    return open_path(path, *args, **options)

pathlib.Path.open = without_kernel
"""
