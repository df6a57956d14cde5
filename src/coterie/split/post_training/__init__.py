"""DPO, GRPO and distillation on stages. A whole model is a pipeline of one stage.

These objectives therefore need no coordinator, channel or checkpoint layout of their own.
Generators and the teacher are further services of the same agents. An objective adds only a loss,
and a feed that prepares the samples of each step.

A generator gets a prompt only if its adapter is new enough for that prompt's step. Discarding stale
responses afterwards would waste the work of slow machines, and favour short responses.

The responses of a group or a pair branch off their prompt, so the learner and the teacher compute
it once. A model that cannot follow such a mask, such as one with recurrent layers, reads each
response with its own copy of the prompt.
"""
