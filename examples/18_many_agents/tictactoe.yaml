# Train tic-tac-toe by self-play, which needs `pip install pettingzoo pygame-ce`:
#
#   coterie train examples/18_many_agents/tictactoe.yaml
#   coterie evaluate tictactoe --episodes 1000
#
# `success` is the fraction of games that are won against random moves.

name: tictactoe

task:
  kind: reinforcement
  environment: pettingzoo.classic.tictactoe.tictactoe:raw_env
  algorithm:
    call: self-play
    with: {num_environments: 32, test_episodes: 200, steps_per_epoch: 20480}

until: {success: 0.85, minutes: 5}
agents: 1
