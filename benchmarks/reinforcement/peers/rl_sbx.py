"""SBX, which is Stable-Baselines3 on JAX, with the same settings; compiling counts as learning."""

import sbx

from benchmarks.reinforcement.peers.rl_sb3 import learn

learn(sbx)
