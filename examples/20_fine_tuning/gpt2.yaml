# Fine-tune DistilGPT2 on Shakespeare, and export it for from_pretrained:
#
#   coterie train examples/20_fine_tuning/gpt2.yaml
#   coterie export gpt2 --to huggingface --out shakespeare
#
# This needs the `libraries` extra and a text file. The first run says where to download it.
# In this folder, gpt2_lora.yaml trains LoRA adapters, and images.yaml fine-tunes a vision model.

name: gpt2

task:
  model: {call: pretrained:language_model, with: {name: distilbert/distilgpt2}}
  train: pretrained:train_text
  test: pretrained:held_out_text
  loss: coterie:own_loss  # use the loss that the model returns

optimizer: {call: torch.optim:AdamW, with: {lr: 0.0001, fused: true}}
batch: 12
until: {epochs: 1, minutes: 10}
