"""Clipping in recipe 5, at the shapes of Llama 3.1 8B with weights of root mean square 0.02."""

from dataclasses import replace

import numpy as np
import pytest

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.chat import MatrixKind, Role, matrix_step
from raflora.coordinator.aggregation.clipping import ChangeRule, Changes, MuonReach, clip

BLOCK = (4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096), (14336, 4096), (14336, 4096), (4096, 14336)
OUTPUTS, INPUTS = (32 * sum(side) for side in zip(*BLOCK, strict=True))
LAYERS = 224
RANK = 64
WEIGHT_SCALE = 1.25
PLAN = TrainingPlan(1e-3, 0, 1.0, 8, 0.0, 1.0, 0, 0, recipe_name="5", uses_adapter_muon=True)
FIRST_ROUND = ChangeRule(4.0, PLAN.learning_rate, by_factors=True, muon=MuonReach(PLAN, RANK, LAYERS))


def changes_of(ranks, steps, odd=None, scalings=None):
    """Return the changes of sites whose steps are all parallel. `odd` multiplies the last site's, by role."""
    scalings = np.array(scalings or [1.0] * len(ranks))
    squares = {role: np.zeros((len(ranks), RANK)) for role in Role}
    for site, (rank, count) in enumerate(zip(ranks, steps, strict=True)):
        for role in Role:
            kind = MatrixKind(role, rank / RANK, RANK if role is Role.CORE else 4096, scalings[site])
            length = count * PLAN.learning_rate * matrix_step(PLAN.recipe, kind, count, WEIGHT_SCALE, LAYERS)
            length *= (odd or {}).get(role, 1.0) if site == len(ranks) - 1 else 1.0
            squares[role][site, : RANK if role is Role.CORE else rank] = LAYERS * length**2
    cores = squares[Role.CORE].sum(axis=1)
    return Changes(
        client_ids=tuple("abcdef"[: len(ranks)]),
        ranks=tuple(ranks),
        steps=tuple(steps),
        squares=squares[Role.LORA_A] + squares[Role.LORA_B],
        beside=cores,
        numbers=(INPUTS + OUTPUTS, LAYERS * RANK**2),
        cores=cores,
        of_lora_A=squares[Role.LORA_A],
        scalings=scalings,
        input_share=INPUTS / (INPUTS + OUTPUTS),
    )


@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize("steps", [4, 139])
@pytest.mark.parametrize("rank", [4, 64])
def test_each_factor_may_change_four_times_as_much_as_an_honest_one(role, steps, rank):
    sites = (64, 4, 64, 4, 64, rank), [steps] * 6
    assert not clip(FIRST_ROUND, changes_of(*sites, {role: 3.9}))[1].clipped
    kept, clipping = clip(FIRST_ROUND, changes_of(*sites, {role: 4.1}))
    assert {name: part.times for name, part in clipping.worst.items()} == {"f": pytest.approx(4.1)}
    assert (kept.beside if role is Role.CORE else kept.factors)["f"] == pytest.approx(1 / 4.1)


def test_honest_sites_of_any_rank_size_and_scaling_are_alike():
    changes = changes_of((64, 4, 16, 4), (4, 400, 30, 4), scalings=[0.25, 4.0, 1.0, 4.0])
    assert clip(FIRST_ROUND, changes)[1].furthest == pytest.approx(1.0)


def test_a_single_site_is_judged_by_its_last_round():
    paces = clip(FIRST_ROUND, changes_of([64], [4]))[1].factor_paces
    later = replace(FIRST_ROUND, factor_paces=paces)
    assert [bool(clip(later, changes_of([64], [60], {Role.LORA_B: times}))[1].clipped) for times in (3.9, 4.1)] == [
        False,
        True,
    ]


def test_sites_without_cores_do_not_make_the_others_look_faulty():
    """DP-SGD leaves the cores at zero, and may move the factors much less."""
    honest = changes_of([64] * 3, [4] * 3)
    shares = np.array([0.01, 0.01, 1.0])
    cores = honest.cores * (shares == 1)
    mixed = replace(
        honest,
        squares=honest.squares * shares[:, None],
        of_lora_A=honest.of_lora_A * shares[:, None],
        beside=cores,
        cores=cores,
    )
    rule = FIRST_ROUND
    for _ in range(3):
        clipping = clip(rule, mixed)[1]
        assert not clipping.clipped
        rule = replace(rule, factor_paces=clipping.factor_paces)
