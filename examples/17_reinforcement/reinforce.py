"""A custom algorithm: REINFORCE (Williams 1992).

coterie train examples/17_reinforcement/reinforce.yaml
"""

from torch import nn
from torch.distributions import Categorical

from coterie.tasks.reinforcement import Algorithm


class Reinforce(Algorithm):
    def build(self):
        inputs, outputs = self.spaces.observation_shape[0], self.spaces.num_actions
        return nn.Sequential(nn.Linear(inputs, 64), nn.Tanh(), nn.Linear(64, outputs))

    def collect(self, model, actor):
        yield actor.play(lambda observations: Categorical(logits=model(observations)).sample())

    def loss(self, model, batch):
        steps = batch.data
        returns = steps.returns(self.gamma)
        log_probs = Categorical(logits=model(steps.observations)).log_prob(steps.actions)
        return -(log_probs * (returns - returns.mean())).mean()
