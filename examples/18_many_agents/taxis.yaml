# Four taxis, two of them in the rain, train separately and share their Q-tables:
#
#   coterie train examples/18_many_agents/taxis.yaml
#   coterie explain taxis
#   coterie evaluate taxis --task rainy

name: taxis

task:
  kind: separate
  tasks:
    dry: {kind: reinforcement, environment: Taxi-v4, algorithm: q-learning, agents: 2}
    rainy:
      kind: reinforcement
      environment: {call: coterie.tasks.environments.native:Grids, with: {name: Taxi-v4, is_rainy: true}}
      algorithm: {call: q-learning, with: {test_episodes: 200}}  # returns vary more
      agents: 2

knowledge: {method: tables, every: 2, test_steps: 4000}

batch: 200  # environment steps per training step
until: {return: 4, minutes: 3}  # the mean over all tasks
agents: 2
