# Train with the custom algorithm in reinforce.py:
#
#   coterie train examples/17_reinforcement/reinforce.yaml

name: reinforce
task: {kind: reinforcement, environment: CartPole-v1, algorithm: "reinforce:Reinforce"}
optimizer: {call: torch.optim:Adam, with: {lr: 0.01}}
batch: 2000
until: {return: 475, minutes: 5}
agents: 1
