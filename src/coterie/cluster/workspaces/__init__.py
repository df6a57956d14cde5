"""The folder, variables and packages with which a queued job runs on each machine."""
