"""Starts a pool whose jobs can at first run only on another machine."""

import time

from coterie.pool.queue import Queue
from tests.support.private_network import CODE


def until(condition):
    deadline_s = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.1)


class PausedPool:
    """A pool on a desk that is paused at first, and an empty laptop."""

    def __init__(self, desk, laptop):
        self.desk = desk
        self.laptop = laptop
        self.queue = Queue(desk.home / ".config/coterie/pool")
        desk.run("pause")
        self.pool = desk.start("pool")

    def join(self, **variables):
        self.laptop.env |= variables
        at = ["--at", f"{self.desk.address}:7391"]
        self.laptop.start("join", self.pool.await_output(CODE)[1], *at, "--stay", "--accept-code")
