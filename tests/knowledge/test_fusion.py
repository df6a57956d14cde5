"""Where parameter fusion moves a student, and what it refuses."""

from __future__ import annotations

import functools
from itertools import permutations

import pytest
import torch
from torch import nn

from coterie import combine
from coterie.errors import KnowledgeUpdateError
from coterie.knowledge import LearnedAlpha, ParameterFusion
from coterie.knowledge.fusion import OuterStepFusion, visited_mean
from tests.knowledge.conftest import NUM_INPUTS, Make

WEIGHTS = [12.0, 12.0]


def test_with_alpha_one_all_students_reach_the_mean(make: Make) -> None:
    everyone = [make(name, 10) for name in ("ann", "bob", "cid")]
    fusion = ParameterFusion(part="*")
    updates = [fusion.teach(each) for each in everyone]
    mean = torch.stack([each.vector() for each in everyone]).mean(0)
    for i, each in enumerate(everyone):
        others = updates[:i] + updates[i + 1 :]
        there = fusion.integrate(others, WEIGHTS, each).vector_N
        assert torch.allclose(there, mean, atol=1e-6)


@pytest.mark.parametrize("size", [2, 4])
def test_the_outer_step_keeps_the_speed_of_a_group_with_stale_updates(
    make: Make, size: int
) -> None:
    ann = make("ann", 0)
    stale = ParameterFusion(part="*").teach(ann)
    for _ in range(30):  # All members take the same steps, so one stands in for the others.
        fusion = OuterStepFusion(part="*", start_N=ann.vector(), group_size=size)
        ann.place(fusion.start_N + 1)
        change = fusion.integrate([stale], [(size - 1) * ann.num_samples], ann)
        stale = fusion.teach(ann)
        assert torch.equal(ann.vector(), fusion.start_N + 1)  # A rejection must keep these.
        change.apply(ann)
    assert torch.allclose(ann.vector(), fusion.start_N + 1, atol=1e-3)


def test_fusion_with_one_teacher_follows_the_formula(make: Make) -> None:
    ann, bob = make("ann", 10), make("bob", 10)
    update = ParameterFusion(0.25, "*").teach(bob)
    there = ParameterFusion(0.25, "*").integrate([update], [1e12], ann).vector_N
    assert torch.allclose(there, ann.vector() + 0.25 * (bob.vector() - ann.vector()), atol=1e-5)


def test_the_order_of_teachers_changes_rounding_at_most(make: Make) -> None:
    ann, fusion = make("ann", 5), ParameterFusion()
    updates = [fusion.teach(make(name, 10)) for name in ("bob", "cid", "dan")]
    found = [
        fusion.integrate([updates[i] for i in order], [(1.0, 2.0, 3.0)[i] for i in order], ann)
        for order in permutations(range(3))
    ]
    for change in found:
        assert torch.allclose(change.vector_N, found[0].vector_N, atol=1e-6)


def test_heads_stay_private_and_patterns_set_the_share(make: Make) -> None:
    ann, bob = make("ann", 10), make("bob", 10)
    fusion = ParameterFusion({"*.bias": 1.0, "trunk.*": 0.5})
    update = fusion.teach(bob)
    assert set(update.arrays) == {"trunk.0.weight", "trunk.0.bias"}
    there = ann.layout.views(fusion.integrate([update], [1e12], ann).vector_N)
    mine, theirs = ann.layout.views(ann.vector()), bob.layout.views(bob.vector())
    assert torch.equal(there["head.weight"], mine["head.weight"])
    assert torch.equal(there["head.bias"], mine["head.bias"])
    assert torch.allclose(there["trunk.0.bias"], theirs["trunk.0.bias"], atol=1e-6)
    middle = (mine["trunk.0.weight"] + theirs["trunk.0.weight"]) / 2
    assert torch.allclose(there["trunk.0.weight"], middle, atol=1e-6)


def test_a_student_without_samples_copies_its_teacher(make: Make) -> None:
    bob = make("bob", 10)
    empty = (torch.zeros(0, NUM_INPUTS), torch.zeros(0, dtype=torch.long))
    new, fusion = make("new", train=empty), ParameterFusion(part="*")
    there = fusion.integrate([fusion.teach(bob)], [12.0], new).vector_N
    assert torch.allclose(there, bob.vector())


def test_the_first_parameter_of_another_shape_is_named(make: Make) -> None:
    ann, wide = make("ann"), make("wide", width=9)
    with pytest.raises(
        KnowledgeUpdateError, match=r"trunk.0.weight is \(8, 6\), elsewhere \(9, 6\)"
    ):
        ParameterFusion().check(ParameterFusion().teach(wide), ann)
    deep = make("deep", trunk=lambda: nn.Sequential(nn.Identity(), nn.Linear(NUM_INPUTS, 8)))
    with pytest.raises(KnowledgeUpdateError, match=r"trunk.0.weight is .*elsewhere missing"):
        ParameterFusion().check(ParameterFusion().teach(deep), ann)
    with pytest.raises(KnowledgeUpdateError, match="matches no parameter"):
        ParameterFusion(part="body.*").teach(ann)


def test_a_robust_aggregation_rule_tolerates_one_wrong_teacher(make: Make) -> None:
    everyone = [make(name, 10) for name in ("ann", "bob", "cid", "dan")]
    fusion = ParameterFusion(law=combine.median)
    updates = [fusion.teach(each) for each in everyone[1:]]
    before = everyone[3].vector()
    everyone[3].place(1e6 * before)
    updates[2] = fusion.teach(everyone[3])
    there = fusion.integrate(updates, [12.0] * 3, everyone[0]).vector_N
    assert there.abs().max() < 10


def test_too_few_rows_for_the_aggregation_rule_are_refused(make: Make) -> None:
    fusion = ParameterFusion(law=functools.partial(combine.trimmed_mean, trim=2))
    ann, bob = make("ann"), make("bob")
    with pytest.raises(KnowledgeUpdateError, match="The parameters cannot be combined"):
        fusion.integrate([fusion.teach(bob)], [12.0], ann)


def test_an_alpha_above_one_is_refused() -> None:
    with pytest.raises(
        KnowledgeUpdateError, match=r"The alpha for \* must be between 0 and 1, but is 1\.5"
    ):
        ParameterFusion(1.5)


@pytest.mark.parametrize("by_layer", [0, 1])
def test_a_learned_alpha_is_at_least_as_good_as_any_fixed_one(make: Make, by_layer: int) -> None:
    ann, bob = make("ann", 10), make("bob", 40)
    here, update = ann.vector(), ParameterFusion(part="*").teach(bob)

    def utility(alpha: float | LearnedAlpha) -> float:
        there = ParameterFusion(alpha, "*").integrate([update], [12.0], ann).vector_N
        assert torch.equal(ann.vector(), here)
        ann.place(there)
        found = float(ann.held_out().mean())
        ann.place(here)
        return found

    learned = utility(LearnedAlpha(by_layer=by_layer))
    assert learned >= max(utility(share) for share in LearnedAlpha().shares) - 1e-6


def test_a_learned_alpha_avoids_harm(make: Make) -> None:
    ann, eve = make("ann", 30), make("eve", 5)
    eve.place(-10 * eve.vector())
    update = ParameterFusion(part="*").teach(eve)
    there = ParameterFusion(LearnedAlpha(), "*").integrate([update], [12.0], ann).vector_N
    before = float(ann.held_out().mean())
    ann.place(there)
    assert float(ann.held_out().mean()) >= before


def test_table_values_are_weighted_by_visits() -> None:
    rng = torch.Generator().manual_seed(0)
    values = [torch.randn(4, 3, generator=rng) for _ in range(3)]
    visits = [torch.randint(0, 5, (4, 3), generator=rng).float() for _ in range(3)]
    alike = visited_mean(values, [torch.ones(4, 3)] * 3)
    assert torch.allclose(alike, torch.stack(values).mean(0), atol=1e-6)
    mine = [visits[0] + 1, torch.zeros(4, 3), torch.zeros(4, 3)]
    assert torch.allclose(visited_mean(values, mine), values[0], atol=1e-6)
    turned = visited_mean(values[::-1], visits[::-1])
    assert torch.allclose(visited_mean(values, visits), turned, atol=1e-6)
