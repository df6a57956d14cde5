# A pretrained GPT-2 learns to write like Shakespeare, and opens with from_pretrained afterwards:
#
#   coterie train examples/20_fine_tuning/gpt2.yaml
#   coterie export gpt2 --to huggingface --out shakespeare
#
# It needs the extra libraries, and a text: the first run says where to get it. Beside this file,
# gpt2_lora.yaml trains adapters alone, and images.yaml a model for images.

name: gpt2

task:
  model: {call: pretrained:language_model, with: {name: distilbert/distilgpt2}}
  train: pretrained:train_text
  test: pretrained:held_out_text
  loss: coterie.tasks.outputs:own_loss  # the model's: labels are in the batch

optimizer: {call: torch.optim:AdamW, with: {lr: 0.0001, fused: true}}
batch: 12
until: {epochs: 1, minutes: 10}
