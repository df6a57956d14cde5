"""Trains a script on two agents in threads, with the shares that the coordinator would allow."""

import json
from types import SimpleNamespace

import torch

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.step_losses import StepLosses
from coterie.rounds.agents.runtime import effects
from coterie.rounds.coordinator.group.script_shares import note_division, script_shares
from coterie.rounds.coordinator.protocols.choice import make_rounds
from coterie.rounds.coordinator.state.run_state import Run
from coterie.scripts.adapters.patching import AdaptedScript, current_script
from coterie.scripts.user_loop.losses.loss_check import NUM_TRIAL_STEPS
from coterie.sync.parser import parse
from tests.support import script_threads
from tests.support.coordinator_harness import SCRIPT_JOB, make_job
from tests.support.script_threads import STOP, group, offer, run_agents, steps

STEP_SIZE, PLANNED = 12, {"a": 7, "b": 5}
DEVICE = SimpleNamespace(max_batch=STEP_SIZE)
NUM_STEPS = NUM_TRIAL_STEPS + 3
NUM_SAMPLES = STEP_SIZE * NUM_STEPS - 5  # the last step is short, and so is its last micro-batch


def weights_of(model):
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()])


def hardest(outputs, targets):
    """Return a loss that fails on fewer than three samples."""
    return (outputs - targets).square().mean(1).topk(3).values.mean()


class RunningPeak(torch.nn.Module):
    """Keeps a statistic that is not the mean of those of a batch's parts."""

    def __init__(self):
        super().__init__()
        self.register_buffer("peak", torch.zeros(()))

    def forward(self, inputs):
        self.peak.lerp_(inputs.detach().max().to(self.peak), 0.5)
        return inputs


def run_shared(train, **settings):
    """Run one epoch of `train(me)`. Return the agents, and the block of the last step."""
    run, blocks = Run(make_job(**SCRIPT_JOB), 2, make_rounds, None), {}
    losses = StepLosses()
    run.planning = SimpleNamespace(
        strategy=parse("all-reduce"), requested_strategy=None, replan_cause="never planned"
    )

    def divide(block):
        shares, keeps_whole = script_shares(run, PLANNED)
        spans = tuple((start, min(stop, NUM_SAMPLES)) for start, stop in block.spans)
        update = {"shares": shares, "keeps_whole": keeps_whole, "spans": spans}
        return blocks.setdefault(block.first_round, block.model_copy(update=update))

    class Agent(script_threads.ThreadAgent):
        def send(self, message):
            super().send(message)
            if isinstance(message, messages.TaskReady):
                run.membership.members[self.name] = SimpleNamespace(ready=message, device=DEVICE)
            elif isinstance(message, messages.BatchDivision):
                note_division(run, message)
            elif isinstance(message, messages.StepLoss):
                for part in message.parts:
                    losses.add(part)

        def execute(self, effect):
            key = effect.key if isinstance(effect, effects.ShareValue) else ""
            if key.startswith(messages.StepLoss.TOTALS_KEY):
                ranges = json.loads(effect.value)
                return json.dumps([losses.totals(range(*each)) for each in ranges])
            if "epoch metrics" in key or "figures" in key:
                texts = self.gather(torch.tensor([*effect.value.encode()]))
                return f"[{','.join(bytes(text.tolist()).decode() for text in texts)}]"
            if isinstance(effect, effects.ShareValue):
                return f"[{effect.value}]" if effect.key.startswith("collect") else effect.value
            result = super().execute(effect)
            return divide(result) if isinstance(result, messages.Block) else result

    def on_agent(me):
        current_script.set(AdaptedScript(me, me._context))
        me.shares_schedulers = False
        return train(me)

    orders = [group(1, "ab"), *steps(1, 0, NUM_STEPS, PLANNED, NUM_STEPS), offer(1, 1), STOP]
    settings = {"loss_reduction": "auto", **settings}
    agents = run_agents(on_agent, dict.fromkeys("ab", orders), kind=Agent, **settings)
    return agents, blocks[NUM_STEPS]


def assert_exact(train, may_cut, **settings):
    """Assert that agents reach the weights of `train(None)`, and cut only if they may."""
    expected, (agents, block) = train(None), run_shared(train, **settings)
    for agent in agents:
        torch.testing.assert_close(agent.result, expected, atol=2e-6, rtol=1e-5)
    assert block.keeps_whole != may_cut, agents[0].warnings
    return agents, block


def advice_of(agent):
    """Return why the agent has asked for whole micro-batches, or an empty string."""
    divisions = (each for each in agent.sent if isinstance(each, messages.BatchDivision))
    return next((each.advice for each in divisions if each.advice), "")


def may_cut(name, accumulate):
    """Return whether this one of the twenty losses is cut after Trainer's trial."""
    has_own_divisor = name in ("padded", "class-weights")
    return name in ("mse", "cross-entropy", "binary", "sum") or (
        has_own_divisor and accumulate == 1
    )
