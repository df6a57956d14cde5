# The algorithm of reinforce.py, with the runs, tests and agents of any other:
#
#   coterie train examples/17_reinforcement/reinforce.yaml

name: reinforce
task: {kind: reinforcement, environment: CartPole-v1, algorithm: "reinforce:Reinforce"}
optimizer: {call: torch.optim:Adam, with: {lr: 0.01}}
batch: 2000
until: {return: 475, minutes: 5}
agents: 1
