"""Makes Linux look like Windows to Coterie's modules, in a process and in all that it starts.

This file runs as `sitecustomize`. Other libraries still see Linux, because their builds need it.
"""

import builtins
import contextlib
import ctypes
import errno
import importlib
import os
import pathlib
import socket
import struct
import subprocess
import sys
import types
import zlib

import psutil

POSIX_MODULES = {"fcntl", "grp", "pty", "pwd", "resource", "syslog", "termios", "tty"}
POSIX_NAMES = {
    "os": "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK POSIX_FADV_DONTNEED PRIO_PROCESS WNOHANG "
    "chown fchmod fchown fdatasync fork forkpty getegid geteuid getgid getloadavg "
    "getpgid getpgrp getpriority getsid getuid killpg lockf memfd_create mkfifo nice openpty "
    "pidfd_open pipe2 posix_fadvise posix_fallocate posix_spawn pread preadv pwrite readv "
    "register_at_fork sched_getaffinity sched_setaffinity sched_yield sendfile "
    "setpgid setpriority setsid statvfs sync sysconf uname wait wait3 wait4 writev",
    "signal": "ITIMER_REAL SIGALRM SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGTSTP "
    "SIGUSR1 SIGUSR2 SIGWINCH alarm pause pthread_kill pthread_sigmask setitimer sigtimedwait "
    "sigwait sigwaitinfo",
    "socket": "AF_UNIX MSG_DONTWAIT MSG_MORE MSG_NOSIGNAL SO_REUSEPORT TCP_INFO TCP_NOTSENT_LOWAT "
    "TCP_USER_TIMEOUT recv_fds send_fds",
    "select": "epoll kqueue poll",
    "time": "clock_gettime pthread_getcpuclockid tzset",
    "mmap": "MADV_DONTNEED MAP_PRIVATE MAP_SHARED PROT_READ PROT_WRITE",
}
LACKING = object()


def python_path(folder):
    """Put this file into a folder, and return a `PYTHONPATH` with which Python runs it."""
    (site := folder / "like-windows").mkdir(exist_ok=True)
    (site / "sitecustomize.py").write_bytes(pathlib.Path(__file__).read_bytes())
    return os.pathsep.join([str(site), str(pathlib.Path(__file__).parents[2] / "src")])


def is_called_by_coterie(name=""):
    """Calls through `pathlib` count too, but it must not choose Windows' class of paths."""
    frame = sys._getframe(2)
    while name != "name" and frame.f_globals.get("__name__", "").startswith("pathlib"):
        frame = frame.f_back
    return getattr(frame.f_globals.get("__spec__"), "name", "").startswith("coterie")


def disguise(module, **values):
    """Change what Coterie finds under some names of a module."""

    def attribute(name):
        def read(_):
            value = values[name] if is_called_by_coterie(name) else vars(module).get(name, LACKING)
            if value is LACKING:
                raise AttributeError(name)
            return value

        return property(read, lambda _, value: vars(module).update({name: value}))

    members = {name: attribute(name) for name in values}
    # Without this, code that has run a few times reads the module's namespace directly.
    members["__getattr__"] = lambda self, name: types.ModuleType.__getattribute__(self, name)
    module.__class__ = type("module", (type(module),), members)


def imitate_kernel():
    """Return the calls of `machine/windows.py`. Events are sockets in the abstract namespace."""
    import fcntl

    events = {}

    def open_event(name, attach):
        event = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            attach(event, f"\0{name}")
        except ConnectionRefusedError:
            return event.close()
        events[event.fileno()] = event
        return event.fileno()

    def set_lock(handle, kind, waits, place):
        if fcntl.fcntl(handle.value, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDWR:
            with open(f"/proc/self/fd/{handle.value}", "r+b") as writable:  # Only Linux needs this.
                os.dup2(writable.fileno(), handle.value, inheritable=False)
        request = struct.pack("hhqqi", kind, os.SEEK_SET, place.contents.offset, 1, 0)
        try:
            fcntl.fcntl(handle.value, fcntl.F_OFD_SETLKW if waits else fcntl.F_OFD_SETLK, request)
        except BlockingIOError:
            return False
        return True

    def peek(handle, *arguments):
        fcntl.ioctl(handle.value, 0x541B, arguments[3].contents)  # FIONREAD

    # A job object is a limit that nothing enforces here, and that children inherit.
    def enter_job(job, _):
        psutil.Process().rlimit(psutil.RLIMIT_RTTIME, (job.value, psutil.RLIM_INFINITY))
        return True

    def list_job(job, _, ids, *rest):
        members = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.rlimit(psutil.RLIMIT_RTTIME)[0] == job.value:
                    members.append(process.pid)
        struct.pack_into(f"II{len(members)}N", ids, 0, len(members), len(members), *members)
        return True

    return types.SimpleNamespace(
        CreateJobObjectW=lambda _, name: (1 << 40) + zlib.crc32(name.encode()),
        AssignProcessToJobObject=enter_job,
        QueryInformationJobObject=list_job,
        CreateEventW=lambda *given: open_event(given[-1], socket.socket.bind),
        OpenEventW=lambda *given: open_event(given[-1], socket.socket.connect),
        SetEvent=lambda handle: events[handle.value].send(b"1"),
        WaitForSingleObject=lambda handle, _: len(events[handle.value].recv(1)) - 1,
        CloseHandle=lambda handle: handle.value in events and events.pop(handle.value).close(),
        LockFileEx=lambda handle, flags, *rest: set_lock(
            handle, fcntl.F_WRLCK if flags & 2 else fcntl.F_RDLCK, not flags & 1, rest[-1]
        ),
        UnlockFileEx=lambda handle, *rest: set_lock(handle, fcntl.F_UNLCK, False, rest[-1]),
        PeekNamedPipe=peek,
        CreateFileW=lambda path, *_: os.open(path, os.O_RDONLY),
    )


def imitate_processes():
    """Accept Windows' flag for a new group, report a kill as exit code 1, and hide zombies."""
    start, record_end = subprocess.Popen.__init__, subprocess.Popen._handle_exitstatus

    def start_in_group(self, *arguments, creationflags=0, **options):
        start(self, *arguments, **({"start_new_session": bool(creationflags)} | options))

    def record_unsigned_end(self, *arguments, **options):
        record_end(self, *arguments, **options)
        self.returncode = 1 if self.returncode < 0 else self.returncode

    def pid_exists(pid):
        try:
            return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    disguise(psutil, pid_exists=pid_exists, RLIMIT_LOCKS=LACKING)
    subprocess.Popen.__init__ = start_in_group
    subprocess.Popen._handle_exitstatus = record_unsigned_end


def refusing_open_files(function):
    """Refuse to rename, replace or delete a file that this process has open."""

    def call(*paths, **options):
        own = {os.path.realpath(f"/proc/self/fd/{each}") for each in os.listdir("/proc/self/fd")}
        if own & {*map(os.path.realpath, paths)}:
            raise PermissionError(errno.EACCES, "The file is being used", str(paths[-1]))
        return function(*paths, **options)

    return call


def install():
    plain_import, open_path = builtins.__import__, pathlib.Path.open

    def import_without_posix(name, *arguments, **options):
        if name in POSIX_MODULES and is_called_by_coterie():
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        return plain_import(name, *arguments, **options)

    def open_without_kernel(path, *arguments, **options):
        if path.parts[1:2] in (("proc",), ("sys",)) and is_called_by_coterie():
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", str(path))
        return open_path(path, *arguments, **options)

    def import_module(name, package=None):
        is_runtime = name == "msvcrt"
        runtime = types.SimpleNamespace(get_osfhandle=int, open_osfhandle=lambda handle, _: handle)
        return runtime if is_runtime else importlib.import_module(name, package)

    builtins.__import__ = import_without_posix
    pathlib.Path.open = open_without_kernel
    for module, names in POSIX_NAMES.items():
        disguise(importlib.import_module(module), **dict.fromkeys(names.split(), LACKING))
    changes = ("remove", "rename", "replace", "unlink")
    disguise(os, name="nt", **{name: refusing_open_files(getattr(os, name)) for name in changes})
    disguise(importlib, import_module=import_module)
    disguise(ctypes, WinDLL=lambda *_, **__: imitate_kernel(), get_last_error=lambda: 33)
    disguise(sys, platform="win32", _base_executable=sys.executable)
    imitate_processes()
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if stream is not None and not os.environ.get("PYTHONIOENCODING"):
            stream.reconfigure(encoding="cp1252", errors=stream.errors)


if __name__ == "sitecustomize":
    install()
