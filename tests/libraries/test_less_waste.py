"""Groups of texts and frozen batch normalisation give the results of the plain computation."""

import pytest
import torch

from coterie.config.images_spec import ImagesSpec
from coterie.tasks.huggingface import in_training_mode
from coterie.tasks.image_models import build_image_model
from coterie.tasks.text_groups import encode_texts

transformers = pytest.importorskip("transformers")
LENGTHS = [90, 3, 5, 88, 1, 40]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bert", "roberta", "distilbert", "mpnet", "albert", "deberta-v2"])
def test_groups_give_the_outputs_and_gradients_of_single_texts(kind):
    torch.manual_seed(0)
    sizes = {"vocab_size": 50, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.AutoConfig.for_model(kind, **sizes)
    encoder = transformers.AutoModel.from_config(config).double().eval()
    table = encoder.get_input_embeddings().train().weight
    texts = [torch.randint(4, 50, (num,)) for num in LENGTHS]
    tokens = torch.nn.utils.rnn.pad_sequence(texts, batch_first=True, padding_value=-1)
    expected = torch.cat([encoder(each[None]).last_hidden_state.mean(1) for each in texts])
    computed = []
    encoder.register_forward_hook(lambda _, __, out: computed.append(out[0][..., 0].numel()))
    found = encode_texts(encoder, tokens)
    direction = torch.randn_like(found)
    torch.testing.assert_close(found, expected)
    gradients = (torch.autograd.grad(each, table, direction) for each in (found, expected))
    torch.testing.assert_close(*gradients)
    assert sum(computed) < 1.1 * sum(LENGTHS)


@pytest.mark.parametrize("is_frozen", [True, None])
def test_frozen_batch_normalisation_does_not_depend_on_the_share(tmp_path, is_frozen):
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[8], depths=[1])
    transformers.ResNetForImageClassification(config).save_pretrained(tmp_path)
    keys = {"pretrained": str(tmp_path), "freeze_batch_norm": is_frozen}
    spec = ImagesSpec(train="photos", classes=["a", "b"], **keys)
    body = in_training_mode(build_image_model(spec, ".")).resnet
    images = torch.randn(4, 3, 16, 16)
    assert torch.allclose(body(images)[0][:2], body(images[:2])[0], atol=1e-5) == bool(is_frozen)
