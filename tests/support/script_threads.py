"""Runs a training function on several agents in threads, each with a fixed list of orders."""

import gc
import threading
from collections import deque
from pathlib import Path
from queue import Queue

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.errors import Aborted
from coterie.launch.start.choose_trainer import script_job
from coterie.rounds.agents.runtime import effects
from coterie.scripts.user_loop.group_agent import GroupAgent, ScriptContext

PATIENCE_S = 120
TURN = threading.Lock()  # agents take turns, because they share the global random generators
STOP = messages.Stop(reason="enough")


def group(version, names, **fields):
    return messages.Membership(version=version, members=tuple(names), **fields)


def offer(version, epoch):
    return messages.OfferEpoch(group_version=version, data_epoch=epoch)


def steps(version, first, stop, shares, per_epoch=4):
    """Return the orders for the steps in `range(first, stop)`, counted over all epochs."""
    orders, size = [], sum(shares.values())
    for step in range(first, stop):
        epoch, at = divmod(step, per_epoch)
        block = messages.Block(
            term=version,
            first_round=step + 1,
            data_epoch=epoch,
            spans=((at * size, (at + 1) * size),),
            shares=shares,
            every=1,
            grid=size,
            strategy="chain(Reduce())",
            hands_out=False,
        )
        orders += [block] if at else [offer(version, epoch), block]
    return orders


class Link(Queue):
    def __init__(self):
        super().__init__()
        self.topics = Queue(), Queue()


class ThreadAgent(threading.Thread):
    """An agent that fails when it has no orders left, which aborts the others' collectives."""

    key = SampleKey.generate()

    def __init__(self, name, orders, links, train, files, settings):
        super().__init__(name=name, daemon=True)
        self.orders, self.links, self.train = deque(orders), links, train
        self.sent, self.members, self.result, self.error = [], (), None, None
        hello = messages.Hello(name=name, pid=1, cores=1, memory_bytes=1, device="cpu", endpoint="")
        settings = {"loss_reduction": "mean", **settings}  # fixed orders cut every batch
        job = script_job(Path(__file__), [], {"agents": 2, "exact": True, **settings})
        self.me = GroupAgent(
            ScriptContext(hello, job, files, self.execute, self.send, str, sample_key=self.key)
        )

    def send(self, message):
        self.sent.append(message)

    def run(self):
        TURN.acquire()
        try:
            # The script's frames end here, as they do in a real agent.
            self.result = eval(
                "train(me)", {"__name__": "runpy", "train": self.train, "me": self.me}
            )
            self.me.state.close()
            self.me.end()
        except SystemExit:
            pass
        except Exception as error:
            self.error = error
        for (sender, _), link in self.links.items():
            if sender == self.name:
                for each in (link, *link.topics):
                    each.put(None)
        TURN.release()

    def execute(self, effect):
        match effect:
            case effects.ReceiveMessage():
                return (self.orders or deque([messages.Stop(reason="", at_once=True)])).popleft()
            case effects.Compute(run, _) | effects.AwaitUserLoop(run):
                return run()
            case effects.SendMessage(message):
                self.sent.append(message)
            case effects.SendInBackground(make):
                self.sent.extend(make())
            case effects.ShareValue(key, text):
                return text if len(self.links) == 1 else f'"{key}"'
            case effects.Now():
                return 0.0
        return self.communicate(effect)

    def communicate(self, effect):
        match effect:
            case effects.FormGroup(membership):
                self.members = membership.members
            case effects.AllGather(vector_N):
                return self.gather(vector_N)
            case effects.AllReduce(vector_N) | effects.SumWithinStep(vector_N):
                first, *others = self.gather(vector_N)
                return sum(others, first)
            case effects.SendToOthers(topic, data):
                for peer in set(self.members) - {self.name}:
                    self.links[self.name, peer].topics[topic].put(data)
            case effects.ReceiveFrom(peer, topic, timeout_s):
                return self.receive_from(peer, topic, timeout_s)
            case effects.SendTensor(peer, vector_N):
                self.links[self.name, peer].put(vector_N.clone())
            case effects.ReceiveTensor(peer, _):
                return self.receive(peer)
        return None

    def gather(self, vector_N):
        for peer in set(self.members) - {self.name}:
            self.links[self.name, peer].put(vector_N.clone())
        return [vector_N if peer == self.name else self.receive(peer) for peer in self.members]

    def receive_from(self, peer, topic, timeout_s):
        link = self.links[peer, self.name].topics[topic]
        # Other time-outs pass as if the agents were infinitely fast.
        return None if timeout_s == 0 and link.empty() else self.take(link, peer)

    def receive(self, peer):
        return self.take(self.links[peer, self.name], peer)

    def take(self, link, peer):
        TURN.release()
        try:
            value = link.get(timeout=PATIENCE_S)
        finally:
            TURN.acquire()
        if value is None:
            link.put(None)
            raise Aborted(f"{peer} has failed")
        return value

    @property
    def warnings(self):
        return [each.text for each in self.sent if isinstance(each, messages.DataWarning)]

    @property
    def restarts(self):
        return [each.reason for each in self.sent if isinstance(each, messages.RestartNeeded)]

    @property
    def checkpoint(self):
        assembler = FileAssembler()
        for each in self.sent:
            if isinstance(each, messages.StateChunk):
                assembler.add(each)
        return assembler.files


def run_agents(train, orders, files=None, kind=ThreadAgent, **settings):
    """Run `train(me)` on an agent for each list of orders, and return the agents."""
    links = {(a, b): Link() for a in orders for b in orders}
    agents = [kind(*each, links, train, files or {}, settings) for each in orders.items()]
    gc.freeze()  # the search for schedulers would otherwise visit all imported modules
    for agent in agents:
        agent.start()
    for agent in agents:
        agent.join(PATIENCE_S)
        if agent.error:
            raise agent.error
        assert not agent.is_alive()
    return agents


def late_start(train, at, *before):
    rest = [group(2, "ab"), *steps(2, at, 16, {"a": 5, "b": 3}), offer(2, 4), STOP]
    return run_agents(
        train, {"a": [group(1, "a"), *steps(1, 0, at, {"a": 8}), *before, *rest], "b": rest}
    )


def failure(train, at):
    """Let the first agent fail in a step, and a new one join before that step is repeated."""
    start = [group(1, "ab"), *steps(1, 0, at + 1, {"a": 5, "b": 3})]
    rest = [group(3, "bc"), *steps(3, at, 16, {"b": 6, "c": 2})[at % 4 == 0 :], offer(3, 4), STOP]
    survivor = [*start, group(2, "b", at_once=True), *rest]
    return run_agents(train, {"a": start[:-1], "b": survivor, "c": rest})[1:]
