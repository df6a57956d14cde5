"""With this folder on PYTHONPATH, SIGUSR2 makes the next forward pass of a process hang."""

import signal
import sys
import threading


def hang(module, inputs):
    for name in ("coterie.cluster.workers.worker", "coterie.serving.batching"):
        if name in sys.modules:
            sys.modules[name].CHECK_S = 0.001  # Each check still counts as a second.
    threading.Event().wait()


def on_signal(number, frame):
    sys.modules["torch"].nn.modules.module.register_module_forward_pre_hook(hang)


signal.signal(signal.SIGUSR2, on_signal)
