"""Writes and reads the checkpoints and best weights of a run.

Equal bytes are sent once. An agent copies its state between two steps, and sends the copy while
training continues. A remote agent lists the SHA-256 of each piece of its files. The coordinator
requests each missing piece from one agent that has it, and verifies it. No strategy has to declare
what its agents share, and every stored file is complete. Frozen weights are hashed instead of
copied once the coordinator has them.
"""
