# Fine-tune DistilGPT2 with LoRA, so that agents exchange only the adapters:
#
#   coterie train examples/20_fine_tuning/gpt2_lora.yaml --set agents=2
#   coterie export gpt2-lora --to huggingface --out adapter

name: gpt2-lora

task:
  model: {call: pretrained:lora_model, with: {name: distilbert/distilgpt2, rank: 8}}
  train: pretrained:train_text
  test: pretrained:held_out_text
  loss: coterie:own_loss

optimizer: {call: torch.optim:AdamW, with: {lr: 0.001, fused: true}}
batch: 12
until: {epochs: 1, minutes: 10}
