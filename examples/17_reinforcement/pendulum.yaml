# Train SAC on Pendulum, whose action is a continuous torque:
#
#   coterie train examples/17_reinforcement/pendulum.yaml

name: pendulum

task:
  kind: reinforcement
  environment: Pendulum-v1
  algorithm:
    call: sac
    with: {num_environments: 4, width: 64, replay_batch: 128, updates_per_step: 0.5,
           gamma: 0.99, tau: 0.02, steps_per_epoch: 2048}

optimizer: {call: coterie.tasks.reinforcement:Adam, with: {lr: 3.0e-3}}

until: {return: -157, minutes: 10}
agents: 1
