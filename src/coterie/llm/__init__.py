"""Language models: chat formats, the loss, generation and export, without HTTP or agents."""
