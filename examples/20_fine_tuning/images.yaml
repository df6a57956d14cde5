# Fine-tune a pretrained vision transformer on Fashion-MNIST:
#
#   coterie train examples/20_fine_tuning/images.yaml
#   coterie export clothes --to huggingface --out wardrobe

name: clothes

task:
  model: {call: pretrained:image_model, with: {name: facebook/dinov2-small}}
  train: pretrained:Clothes
  test: {call: pretrained:Clothes, with: {part: t10k, num_images: 500}}
  loss: coterie:own_loss
  metrics: {accuracy: pretrained:accuracy}

optimizer: {call: torch.optim:AdamW, with: {lr: 0.00002, fused: true}}
batch: 48
until: {accuracy: 0.85, minutes: 10}
