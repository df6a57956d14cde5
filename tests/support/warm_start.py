"""Starts the tests' commands and scripts as copies of a process that has imported the libraries.

Imports take most of the time of a test with processes. This module replaces the last step of
`subprocess.Popen`, so tests need no changes: a copy is a real child of the test, with its own
files, signals and command line. Copies start their own children in the same way. Wherever a
copy might behave differently, `Popen` starts a new interpreter.

Commands on the hosts of `private_network` are copies too. If the children of a test need other
variables before their imports, `copies_with` gives them a server of their own.

Mark a test `cold` if it depends on what is imported, or when. `WARM_START=off` does so for all.
"""

import ctypes
import functools
import gc
import importlib
import inspect
import io
import json
import os
import platform
import re
import runpy
import secrets
import signal
import socket
import subprocess
import sys
import threading
import time
import types
import warnings
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from coterie.machine.processes import fork_safety

ROOT = Path(__file__).parents[2]
OWN_FOLDERS = [str(ROOT / "src"), str(ROOT)]
# Missing libraries are ignored.
PRELOADED = [
    *("coterie.cli", "coterie.launch.processes.agent_process", "coterie.launch.train"),
    *("coterie.launch.processes.coordinator_process", "coterie.launch.start.choose_trainer"),
    *("coterie.rounds.agents.runtime.executor", "torch._dynamo", "torch._inductor.config", "peft"),
    *("coterie.scripts.ranks.restore.follow", "lightning", "transformers.trainer"),
    *("coterie.tasks.building.table_task", "coterie.tasks.fine_tuning", "coterie.tasks.images"),
    *("transformers.models.llama.modeling_llama", "transformers.models.bert.modeling_bert"),
]
WARM_MODULES = (
    *("coterie.cli", "coterie.launch.", "coterie.pool.preload", "coterie.scripts.ranks"),
    *("tests.support.forks", "torch.distributed.run"),
)
# An agent that Coterie has forked cannot start copies, so each of its ranks imports torch again.
WARM_RANKS = {"COTERIE_FORK": "off"}
# Native code reads these variables at its start. We observe which ones Python code reads.
EARLY_VARIABLES = ("PYTHON", "LD_", "LC_", "LANG", "OMP_NUM", "MKL_", "ATEN_", "MALLOC_", "TZ")
# These variables are read again, or `_repeat_lookups` applies them.
HARMLESS_VARIABLES = {
    *("PYTHONPATH", "PYTHONUNBUFFERED", "TORCHINDUCTOR_CACHE_DIR", "COLUMNS", "PATH"),
    *("HOME", "HF_HOME", "COTERIE_AGENT_IDENTITY", "RANK", "LOCAL_RANK"),
    "PYTORCH_NVML_BASED_CUDA_CHECK",  # Importing Lightning sets it, in a test and in the server.
}
GPU_VARIABLES = {"CUDA_VISIBLE_DEVICES", "EMULATED_MIB"}  # The emulated GPU reads them again.
NAMESPACES = ("net", "uts", "mnt")
MAX_MESSAGE_BYTES = 1 << 17
COMMAND_LINE_BYTES = 1 << 14
PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER = 36, 37

is_enabled = False
_lock = threading.Lock()
_variables = {}  # as they were before any test changed them
_server_variables = ContextVar("server_variables", default=None)
_hub_paths = []  # the namespace and the name of each global that is a path below `HF_HOME`


def install():
    """Make `Popen` use copies. Without its private hook, tests are only slower."""
    if sys.platform == "linux" and hasattr(subprocess, "_fork_exec"):
        _variables.update(os.environ)
        with suppress(OSError):  # A sandbox may lack parts of /proc.
            _hook(lambda: _first_server(_server_variables.get())[1])


@contextmanager
def copies_with(variables):
    """Within the block, copy a process that has imported the libraries with these variables.

    That process lives as long as this one, so use only a few different sets of variables.
    """
    token = _server_variables.set(frozenset(variables.items()))
    try:
        yield
    finally:
        _server_variables.reset(token)


def serve_from_copy():
    """Make `Popen` use copies of this process, which has imported the libraries already."""
    global is_enabled
    is_enabled = True
    _variables.update(os.environ)
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():
        ours.close()
        sys.path[:0] = OWN_FOLDERS
        _serve(theirs, ())
        _run_module()
        sys.exit()
    theirs.close()
    _hook(lambda: ours)


def _hook(connect):
    subprocess._fork_exec = functools.partial(
        _start, subprocess._fork_exec, _inherited_state(), connect
    )


def _inherited_state():
    """Return what a new process takes from its parent, and what a request does not carry."""
    own = Path("/proc/thread-self")
    status = [
        line
        for line in (own / "status").read_text().splitlines()
        if line.startswith(("Umask", "Uid", "SigBlk", "Cpus_allowed:"))
    ]
    files = [(own / name).read_text() for name in ("limits", "cgroup")]
    return os.getpid(), os.nice(0), os.readlink(own / "ns/net"), status, files


def _start(fork_exec, state, connect, *arguments):
    words, _, closes_files, kept, cwd, variables, *pipes = arguments[:14]
    _, has_session, group, *identity, umask, before_exec = arguments[14:22]
    is_plain = closes_files and [group, umask, before_exec, *identity] == [-1, -1, *[None] * 4]
    request = _parse([*map(os.fsdecode, words)]) if is_enabled and is_plain else None
    if request is None or _inherited_state() != state:
        return fork_exec(*arguments)
    streams = (pipes[0], pipes[3], pipes[5])
    files = {number: number for number in kept if number != pipes[7]}
    files |= {number: number if given < 0 else given for number, given in enumerate(streams)}
    request["cwd"] = os.path.abspath(request.get("cwd") or os.fsdecode(cwd or "."))
    request["variables"] = (
        dict(os.environ)
        if variables is None
        else dict(os.fsdecode(each).split("=", 1) for each in variables)
    )
    request["has_session"] = bool(has_session)
    request["files"] = [*files]
    request["ignored"] = [n for n in signal.Signals if signal.getsignal(n) == signal.SIG_IGN]
    if any(map(os.isatty, files.values())):
        return fork_exec(*arguments)
    with _lock:
        return _request(connect(), request, files.values()) or fork_exec(*arguments)


def _parse(words):
    """Return the program of a command that imports large libraries, or None for other commands."""
    match words:
        case ["nsenter", target, "--net", "--mount", "--uts", "env", "-C", cwd, *command]:
            request = _parse(command)
            return request and request | {"host_pid": target.removeprefix("--target="), "cwd": cwd}
    if words[0] == str(Path(sys.executable).with_name("coterie")):
        words = [sys.executable, *words]
    if words[0] != sys.executable:
        return None
    flags = [word for word in words[1:3] if word in ("-u", "-P")]
    match words[1 + len(flags) :]:
        case ["-m", module, *rest] if module.startswith(WARM_MODULES):
            return {"words": words, "flags": flags, "is_module": True, "argv": [module, *rest]}
        case [script, *rest] if script.endswith((".py", "/coterie")):
            return {"words": words, "flags": flags, "is_module": False, "argv": [script, *rest]}
    return None


def _request(connection, request, descriptors):
    """Return the ID of a new child, or 0 if the server has declined."""
    # The server's child forks again and exits, which hands its own child to the nearest reaper.
    prctl = ctypes.CDLL(None).prctl
    was_reaper = ctypes.c_int()
    prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(was_reaper), 0, 0, 0)
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        socket.send_fds(connection, [json.dumps(request).encode()], [*descriptors])
        return int(connection.recv(MAX_MESSAGE_BYTES) or 0)
    except OSError:
        return 0
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, was_reaper.value, 0, 0, 0)


@functools.cache
def _first_server(chosen_variables):
    variables = dict(chosen_variables) if chosen_variables else _variables | {"PYTHONPATH": ""}
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    # In PYTHONPATH, the source folder would displace its entry from the installation.
    program = f"import runpy, sys; sys.path[:0] = {OWN_FOLDERS}; "
    program += f"runpy.run_module({__name__!r}, run_name='__main__')"
    with theirs:
        server = subprocess.Popen(
            [sys.executable, "-P", "-c", program, " " * COMMAND_LINE_BYTES],
            stdin=theirs,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd=ROOT,
            env=variables | {"PYTHONHASHSEED": "0"},
        )
    return server, ours


def _take_stdin():
    descriptor = os.dup(0)
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    return descriptor


def _preload():
    """Import the libraries, and return the names of the variables on which that has depended."""
    names = set()
    environment_class = type(os.environ)
    read = environment_class.__getitem__
    environment_class.__getitem__ = lambda self, name: (names.add(name), read(self, name))[1]
    environment_class.__iter__, iterate = lambda self: iter(()), environment_class.__iter__
    gc.disable()
    for module in PRELOADED:
        with suppress(ModuleNotFoundError):
            importlib.import_module(module)
    _hub_paths.extend(_find_hub_paths())
    gc.freeze()
    gc.enable()
    fork_safety.stop_thread_pools()
    environment_class.__getitem__, environment_class.__iter__ = read, iterate
    return {os.fsdecode(name) for name in names}


def _hub_home(variables):
    home = variables.get("HOME") or os.path.expanduser("~")
    cache = variables.get("XDG_CACHE_HOME", os.path.join(home, ".cache"))
    return variables.get("HF_HOME", os.path.join(cache, "huggingface"))


def _find_hub_paths():
    """Yield the globals in which Hugging Face's libraries have stored paths of their caches."""
    home = _hub_home(_variables)
    for module in [*sys.modules.values()]:
        namespace = getattr(module, "__dict__", {})
        for name, value in namespace.items():
            # Unlike `isinstance`, `type` does not trigger the lazy objects of some libraries.
            if issubclass(type(value), str | Path) and f"{value}/".startswith(f"{home}/"):
                yield namespace, name


def _import_folders(request):
    first = request["cwd"]
    if not request["is_module"]:
        first = os.path.dirname(os.path.realpath(os.path.join(first, request["argv"][0])))
    given = request["variables"].get("PYTHONPATH", "").split(":")
    folders = [*([] if "-P" in request["flags"] else [first]), *filter(None, given)]
    return [os.path.normpath(os.path.join(request["cwd"], each)) for each in folders]


def _would_be_alike(request, read_names):
    """Return whether a new interpreter would import the same modules in the same way."""
    wanted = {"PYTHONHASHSEED": "0"} | request["variables"]
    harmless = HARMLESS_VARIABLES | (GPU_VARIABLES if "emulated_device" in sys.modules else set())
    if "OMP_NUM_THREADS" in _variables and wanted.get("OMP_NUM_THREADS", "").isdigit():
        harmless.add("OMP_NUM_THREADS")
    for name in {*_variables, *wanted} - harmless:
        matters = name in read_names or name.startswith(EARLY_VARIABLES)
        if matters and _variables.get(name) != wanted.get(name):
            return False
    if (
        not os.path.isdir(request["cwd"])
        or len(" ".join(request["words"])) > COMMAND_LINE_BYTES / 4
    ):
        return False
    # The server has run the `sitecustomize` of these folders already.
    startup_folders = {*filter(None, _variables.get("PYTHONPATH", "").split(":"))} - {*OWN_FOLDERS}
    if not startup_folders <= {*_import_folders(request)}:
        return False
    # A command adds its working folder to the path when it loads a job's code.
    for folder in {*_import_folders(request), request["cwd"]} - {*OWN_FOLDERS, *startup_folders}:
        for path in Path(folder).glob("*"):
            name = path.name if path.is_dir() else inspect.getmodulename(path)
            if name in sys.modules or name == "sitecustomize":
                return False
    return True


def _serve(connection, read_names):
    """Return a request and its files in each copy. The server ends with its parent."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    while True:
        message, descriptors, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, 64)
        if not message:
            os._exit(0)
        request = json.loads(message)
        read_end, write_end = os.pipe()
        is_alike = _would_be_alike(request, read_names)
        if is_alike and (pid := os.fork()):
            os.waitpid(pid, 0)
        elif is_alike:
            connection.close()
            os.close(read_end)
            _leave_parent()
            if request["has_session"]:
                os.setsid()
            if "host_pid" in request:
                _enter_namespaces(request["host_pid"])
            ours, connection = socket.socketpair(type=socket.SOCK_SEQPACKET)
            if os.fork():
                connection.close()
                _become(request, [*descriptors, write_end], ours, mask)
                return request
            # Only a descendant can give the copy children, so each copy has a server of its own.
            for each in (ours.detach(), write_end, *descriptors):
                os.close(each)
            continue
        for each in (write_end, *descriptors):
            os.close(each)
        with suppress(OSError):
            connection.send(os.read(read_end, MAX_MESSAGE_BYTES) or b"0")
        os.close(read_end)


def _leave_parent():
    parent_pid = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent_pid:
        time.sleep(0.001)


def _enter_namespaces(pid):
    for kind in NAMESPACES:
        with open(f"/proc/{pid}/ns/{kind}") as namespace:
            if ctypes.CDLL(None).setns(namespace.fileno(), 0):
                os._exit(1)  # `Popen` then runs the real command, which reports the problem.


def _become(request, descriptors, connection, signal_mask):
    """Turn this copy into the requested process, and then report its ID."""
    import fcntl  # Windows lacks it.

    first_free = max(request["files"]) + 1
    descriptors.append(connection.detach())
    moved = [fcntl.fcntl(each, fcntl.F_DUPFD_CLOEXEC, first_free) for each in descriptors]
    for each in descriptors:
        os.close(each)
    *sources, report_fd, connection_fd = moved
    kept_connection = socket.socket(fileno=connection_fd)
    for source, target in zip(sources, request["files"], strict=True):
        os.dup2(source, target)
        os.close(source)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["variables"])
    sys.argv, sys.orig_argv = request["argv"], request["words"]
    sys.path[:] = dict.fromkeys([*_import_folders(request), *sys.path[len(OWN_FOLDERS) :]])
    sys.path_importer_cache.clear()
    _reopen_streams(is_unbuffered="-u" in request["flags"] or "PYTHONUNBUFFERED" in os.environ)
    fork_safety.set_command_line(sys.orig_argv)
    fork_safety.reseed()
    _repeat_lookups()
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        usual = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in request["ignored"] else usual)
    signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)
    _hook(lambda: kept_connection)
    os.write(report_fd, b"%d" % os.getpid())
    os.close(report_fd)


def _repeat_lookups():
    """Update what the imports have learned about the server's process, host and user."""
    platform._uname_cache = None
    if (num_threads := os.environ.get("OMP_NUM_THREADS")) != _variables.get("OMP_NUM_THREADS"):
        sys.modules["torch"].set_num_threads(int(num_threads))
    if channel := sys.modules.get("coterie.cluster.transport.control.channel"):
        channel._PROCESS_TOKEN = secrets.token_hex(8)
        channel._INHERITED_IDENTITY = os.environ.pop(channel.IDENTITY_VARIABLE, "")
    for name in ("lightning.fabric.utilities.rank_zero", "torchmetrics.utilities.prints"):
        if module := sys.modules.get(name):
            module.rank_zero_only.rank = int(os.getenv("RANK") or os.getenv("LOCAL_RANK") or 0)
    if emulated_device := sys.modules.get("emulated_device"):
        emulated_device.configure()
    old_home, new_home = _hub_home(_variables), _hub_home(os.environ)
    for namespace, name in _hub_paths:
        path = namespace[name]
        namespace[name] = type(path)(str(path).replace(old_home, new_home, 1))


def _reopen_streams(is_unbuffered):
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        is_direct = is_unbuffered and number > 0
        file = open(number, "wb" if number else "rb", 0 if is_direct else -1, closefd=False)  # noqa: SIM115
        old = getattr(sys, name)
        new = io.TextIOWrapper(file, old.encoding, old.errors, "\n", number == 2, is_direct)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _run_module():
    # A new interpreter would not have imported that module yet, and would print no warning.
    warnings.filterwarnings("ignore", rf"'{re.escape(sys.argv[0])}' found in sys\.modules")
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    is_enabled = True
    _variables.update(os.environ)
    if _serve(socket.socket(fileno=_take_stdin()), _preload())["is_module"]:
        _run_module()
    else:
        # Unlike with `runpy.run_path`, the script is still `__main__` while Python exits.
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        main.__file__ = os.path.abspath(sys.argv[0])
        exec(compile(Path(main.__file__).read_bytes(), main.__file__, "exec"), vars(main))
