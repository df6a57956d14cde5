# Multi-agent RL: MAPPO trains three players to cover three landmarks:
#
#   coterie train examples/18_many_agents/spread.yaml
#   coterie evaluate spread

name: spread

task:
  kind: reinforcement
  environment: Spread-v0  # or a PettingZoo game, such as mpe2.simple_spread_v3:parallel_env
  algorithm:
    call: mappo
    with: {num_environments: 64, gamma: 0.9, test_episodes: 200, steps_per_epoch: 20480}

until: {return: -17.5, minutes: 5}
agents: 1
