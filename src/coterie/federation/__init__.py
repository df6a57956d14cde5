"""Learning with guests, who keep their data: rounds, checks, and what a guest does."""
