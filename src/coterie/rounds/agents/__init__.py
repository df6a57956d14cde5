"""The agents of a run, which are the processes that train on a share of the samples.

Nothing is imported here, so that the coordinator's machine can write checkpoints without torch.
"""
