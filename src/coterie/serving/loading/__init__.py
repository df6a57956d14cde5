"""Opens the model of a run, a weights file or a pretrained folder."""
