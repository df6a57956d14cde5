"""The entry points of the coordinator, agents, stages and helper processes."""
