"""Connects the machines of a run or a server, whatever they compute.

`host` owns the port, the keys and the processes, and `transport` carries all messages and tensors.
`offers` and `received` are the two ends of the files that a run hands out. `workers` runs calls on
stages and replicas, and `workspaces` gives a job its folder and packages on each machine.
"""
