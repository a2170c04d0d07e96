"""The arm `default candidates` of site_models.py: other local passes, and how often a site's choice is wrong."""

from collections import Counter
from collections.abc import Mapping
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.testbed_sites import Testbed
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.worker.agent.personalization.local_pass.plan import (
    FRACTIONS,
    USUAL_FRACTION,
    LocalPlan,
    SiteAdapter,
    choose_by_loss,
    interpolated,
)
from raflora.worker.agent.personalization.local_pass.ranks import with_slice_of
from raflora.worker.agent.personalization.recipe import single_run
from raflora.worker.agent.personalization.selection import Adapter as Kept

_OTHERS_RECORDS = 20  # of each other site's validation records
_DRAWS = 200


def candidate_figures(
    bed: Testbed, client: SimulatedClient, received: SiteAdapter, planned: LocalPlan, num_choosing: int
) -> dict[str, Any]:
    """Return each candidate's losses, and how often the site keeps it if it has so many validation records."""
    site = SimulatedSite(bed.work, client)
    others = np.concatenate([each.validation[:_OTHERS_RECORDS] for each in bed.sites if each is not client])
    splits = {"validation": client.validation, "others_validation": others, "test": client.test}
    losses = {
        name: {split: np.array(site.scores(model, examples).losses) for split, examples in splits.items()}
        for name, model in _candidates(site, received, planned).items()
    }
    random = np.random.default_rng(0)
    count = len(client.validation)
    draws = (random.choice(count, num_choosing, replace=False) for _ in range(_DRAWS))
    kept = Counter(_kept({name: own["validation"][draw].tolist() for name, own in losses.items()}) for draw in draws)
    means = {name: {split: round(fmean(each), 4) for split, each in own.items()} for name, own in losses.items()}
    return {"candidates": {name: {**own, "kept": kept[name] / _DRAWS} for name, own in means.items()}}


def fraction_name(fraction: float) -> str:
    """Return the name of the candidate that has this fraction of the default's pass."""
    return f"fraction {fraction:g}"


def _candidates(site: SimulatedSite, received: SiteAdapter, planned: LocalPlan) -> dict[str, SiteAdapter]:
    plan = planned.own.plan
    update = site.train(received, planned.own)
    slower = site.train(received, single_run(plan, plan.learning_rate / 2, plan.local_steps))
    shorter = site.train(received, single_run(plan, plan.learning_rate, plan.local_steps // 2))
    whole = with_slice_of(received.rank, received, scaling=site.scaling)
    unlimited = site.train(whole, planned.own) if received.remainder else update
    return {
        **{fraction_name(each): site.candidate(received, update, each) for each in sorted({*FRACTIONS, 0.25, 1.0})},
        "half the rate": site.candidate(received, slower, USUAL_FRACTION),
        "half the steps": site.candidate(received, shorter, USUAL_FRACTION),
        "not truncated": interpolated(received, update, USUAL_FRACTION),
        "at the global rank": site.candidate(whole, unlimited, USUAL_FRACTION),
        Kept.ALONE: site.train_alone(planned.alone, received.rank),
    }


def _kept(losses: Mapping[str, list[float]]) -> str:
    choice = choose_by_loss({each: losses[fraction_name(each)] for each in FRACTIONS}, losses[Kept.ALONE])
    if choice.kept is Kept.ALONE:
        return Kept.ALONE
    return fraction_name(choice.fraction if choice.kept is Kept.HOME else 0.0)
