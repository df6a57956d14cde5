"""Resumes from a checkpoint that was never written to disk."""

from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.runs.checkpoints.file_data import blocks_of


def resume_state(checkpoint):
    files = {name: b"".join(blocks_of(data)) for name, data in checkpoint.files.items()}
    return ResumeState(files, checkpoint.meta)
