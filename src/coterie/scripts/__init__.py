"""Runs users' own training scripts, as real ranks or with shared batches.

A script for torchrun gets real ranks, because what its collectives and losses mean cannot be read
from it. A new rank issues other collectives than one that has been training, so all ranks restart
together. A script that changes its mode gets a new process, because modules keep state.

A script's files are observed, not searched for. A record vouches for a file only while its size and
modification time match, so a user's edit is never sent. The same events show whether a restarted
script has read a file of an earlier attempt. Its weights alone cannot show that, because a
pretrained model with a new head differs too.
"""
