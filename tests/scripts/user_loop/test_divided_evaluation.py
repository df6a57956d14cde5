"""Agents divide a script's evaluations between epochs, and each sees one machine's outputs."""

import copy
import io
from functools import partial

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

from coterie.rounds.agents.runtime import effects
from coterie.scripts.user_loop.api import SingleAgent
from coterie.scripts.user_loop.calls import divided_evaluation
from tests.support.divided_models import Centring, Keeping, Net, Sampling, Squeezing, X, Y, own
from tests.support.plain_loops import initialised
from tests.support.script_threads import STOP, ThreadAgent, group, offer, run_agents, steps

SHARES = {"a": 5, "b": 2, "c": 1}
DIVIDED = [21, 9, 5]  # with the first row
WHOLE = [32, 32, 32]


@pytest.fixture(autouse=True)
def patient_agents(monkeypatch):
    monkeypatch.setattr(divided_evaluation, "PATIENCE_S", 1e6)
    yield
    assert nn.Module.__call__ is divided_evaluation._plain_call


def predict(me, model):
    return model.eval()(X)


def script(me, net=Net, evaluate=predict, mode=torch.no_grad, num_epochs=2):
    """Return what each evaluation gave, and how many rows its last call has computed."""
    model, optimizer = initialised(net())
    model, optimizer, loader = me.prepare(model, optimizer, DataLoader(TensorDataset(X, Y), 8))
    results, sizes = [], []
    for _ in me.epochs(num_epochs):
        model.train()
        for x, y in loader:
            nn.functional.cross_entropy(model.layers(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        with mode():
            results.append(evaluate(me, model))
        sizes.append(own("sizes")[-1])
    return results, sizes


def together(run, num_epochs=2, kind=ThreadAgent, **settings):
    orders = [group(1, SHARES), *steps(1, 0, 4 * num_epochs, SHARES), offer(1, num_epochs), STOP]
    agents = run_agents(
        run, dict.fromkeys(SHARES, orders), kind=kind, loss_reduction="auto", **settings
    )
    return [agent.result for agent in agents]


def assert_as_alone(run, rows, **options):
    results = together(run, **options)
    for found, _ in results:
        assert_close(found, run(SingleAgent())[0], rtol=0, atol=1e-6)
    assert [sizes[-1] for _, sizes in results] == rows


@pytest.mark.slow
@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize("net", [Net, Squeezing, partial(Net, nn.BatchNorm1d)])
def test_each_agent_computes_its_rows_and_sees_all_outputs(net, mode):
    assert_as_alone(partial(script, net=net, mode=mode), DIVIDED)


def test_a_model_that_relates_rows_is_evaluated_whole():
    assert_as_alone(partial(script, net=Centring), WHOLE)


def test_batch_norm_in_training_mode_sees_the_whole_batch():
    net = partial(Net, nn.BatchNorm1d)
    assert_as_alone(partial(script, net=net, evaluate=lambda me, model: model(X)), WHOLE)


def test_values_that_the_model_keeps_cover_all_rows():
    def read_hidden(me, model):
        return predict(me, model), model.hidden

    assert_as_alone(partial(script, net=Keeping, evaluate=read_hidden), WHOLE)


@pytest.mark.slow
def test_features_that_the_model_stores_in_a_dict_cover_all_rows():
    def run(me):
        cache = {}

        class Caching(Net):
            def forward(self, x):
                cache["hidden"] = self.layers[0](x)
                return self.layers[1:](cache["hidden"])

        return script(me, Caching, lambda me, model: (predict(me, model), cache["hidden"]))

    assert_as_alone(run, WHOLE)


@pytest.mark.slow
def test_features_from_a_hook_cover_each_row_once():
    def extract(me, model):
        features = []
        with model.layers[0].register_forward_hook(lambda *given: features.append(given[-1])):
            predict(me, model)
        return torch.cat(features)

    assert_as_alone(partial(script, evaluate=extract), WHOLE)


def test_a_random_model_draws_other_numbers_for_each_row():
    assert [sizes[-1] for _, sizes in together(partial(script, net=Sampling))] == WHOLE


def test_a_deterministic_run_evaluates_whole():
    assert_as_alone(script, WHOLE, deterministic=True, strategy="all-reduce")


@pytest.mark.slow
def test_an_agent_with_other_weights_gives_no_rows_to_the_others():
    def with_other_weights_on_b(me, model):
        weights = copy.deepcopy(model.state_dict())
        if me.name == "b":
            model.layers[-1].bias += 0.01
        outputs = predict(me, model)
        model.load_state_dict(weights)
        return outputs - 0.01 * (me.name == "b")

    assert_as_alone(partial(script, evaluate=with_other_weights_on_b), WHOLE)


def test_agents_with_other_inputs_each_get_their_own_outputs():
    def in_own_order(me, model):
        order = [0, *range(31, 0, -1)] if me.name == "b" else [*range(32)]
        return model(X[order])[order]

    assert_as_alone(partial(script, evaluate=in_own_order), WHOLE)


@pytest.mark.slow
def test_an_evaluation_on_the_first_agent_alone_is_soon_no_longer_tried():
    def first_only(me, model):
        before = len(own("sizes"))
        outputs = predict(me, model) if me.is_first else None
        return outputs, len(own("sizes")) - before

    run = partial(script, evaluate=first_only, num_epochs=5)
    found = together(run, num_epochs=5)[0][0]
    assert [num_calls for _, num_calls in found[1:]] == [2, 2, 1, 1]
    assert_close([each[0] for each in found], [each[0] for each in run(SingleAgent())[0]])


def test_rows_that_come_too_late_are_not_taken_for_those_of_the_next_epoch():
    class Late(ThreadAgent):
        def communicate(self, effect):
            is_evaluating = isinstance(effect, effects.ReceiveFrom) and effect.timeout_s is not None
            if is_evaluating and self.me.loop.num_epochs == 1:
                return None
            return super().communicate(effect)

    results = together(script, kind=Late)
    assert_close(results[1][0], script(SingleAgent())[0], rtol=0, atol=1e-6)
    assert [sizes for _, sizes in results] == [[32, 21], [32, 9], [32, 5]]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::torch.jit.TracerWarning")
def test_a_model_can_be_traced_exported_compiled_and_saved_between_epochs():
    def convert(me, model):
        plain = nn.Sequential(nn.Linear(3, 4).double(), *model.layers[1:])
        plain[0].load_state_dict(model.layers[0].state_dict())
        torch.save(model, file := io.BytesIO())
        assert b"coterie" not in file.getvalue().replace(b"tests.", b"")
        converted = (
            torch.jit.trace(model, X[:16]),
            torch.jit.script(plain),
            torch.fx.symbolic_trace(plain),
            torch.export.export(plain, (X,)).module(),
            torch.compile(plain, backend="eager", fullgraph=True),
        )
        return [each(X) for each in converted], predict(me, model)

    assert_as_alone(partial(script, evaluate=convert, num_epochs=1), DIVIDED, num_epochs=1)
