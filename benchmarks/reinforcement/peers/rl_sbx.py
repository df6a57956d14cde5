"""SBX (Stable-Baselines3 on JAX) with the Zoo's settings. Compilation counts as training."""

import sbx

from benchmarks.reinforcement.peers.rl_sb3 import learn

learn(sbx)
