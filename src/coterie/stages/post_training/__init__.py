"""DPO, GRPO and distillation on the pool of stages. A whole model is a pipeline of one stage."""
