"""One simulated run of the yardstick: the default or a baseline."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import cycle
from math import ceil
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks import testbed
from benchmarks.testbed_runs import HOLDOUT, federate, trained_alone
from benchmarks.testbed_sites import GLOBAL_RANK, Testbed, load_splits
from benchmarks.yardstick.tasks import Draw
from raflora.common.telemetry.metric_names import WHOLE_ANSWERS
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.clients.local_work import EvaluationSet
from raflora.simulation.data.population import pooled_client
from raflora.simulation.engine.local_pass import SimulatedSite
from raflora.simulation.engine.personalization import FinishedFederation, rounds_of
from raflora.worker.agent.personalization.local_pass.plan import SiteAdapter, plan_for

type Figures = dict[str, Any]


@dataclass(frozen=True)
class Layout:
    """The sites, from the largest to the smallest, and the ranks that they offer in turn."""

    num_sites: int
    ranks: Sequence[int]


LAYOUTS: Mapping[str, Layout] = {
    "3-equal": Layout(3, (GLOBAL_RANK,)),
    "3-unequal": Layout(3, (GLOBAL_RANK, 16, 4)),
    "6-equal": Layout(6, (GLOBAL_RANK,)),
    "6-unequal": Layout(6, (GLOBAL_RANK, 16, 4)),
    "18-equal": Layout(18, (GLOBAL_RANK,)),
}


def load_testbed(drawn: Draw, layout: Layout, folder: Path, model: str, *, holds_out: bool) -> Testbed:
    """Load the model and the records. A site holds out a tenth, as a worker does of a task."""
    cuts = {name: ceil(HOLDOUT * len(records)) if holds_out else 0 for name, records in drawn.held.items()}
    train = [records[cuts[name] :] for name, records in drawn.held.items()]
    held_out = [records[: cuts[name]] for name, records in drawn.held.items()]
    splits = [testbed.pairs_of(records, model) for records in (*train, *held_out, *drawn.scored.values())]
    return load_splits(splits, dict(zip(drawn.held, cycle(layout.ranks))), folder, model)


def run_arm(bed: Testbed, seed: int, arm: str) -> Figures:
    """Return an arm's right answers by site, its loss, and the CPU `seconds` until its models are ready."""
    started = time.process_time()
    match arm.split():
        case ["default"]:
            return _default(bed, [f"rounds.seed={seed}", "secure"])
        case ["default", *words]:
            finished = federate(bed, "default", [f"rounds.seed={seed}", "secure", *words], GLOBAL_RANK)
            model = SiteAdapter(finished.checkpoint.adapter, {})
        case ["fedavg", rate, passes]:
            finished = federate(bed, "fedavg", [rate, f"rounds.passes={passes}", f"rounds.seed={seed}"], GLOBAL_RANK)
            model = SiteAdapter(finished.checkpoint.adapter, {})
        case ["pooled", rate, passes]:
            model = trained_alone(bed, replace(pooled_client(bed.sites), rank=GLOBAL_RANK), float(rate), int(passes))
        case ["alone", rate, passes]:
            return _alone(bed, float(rate), int(passes))
        case ["constant"]:
            return {"right": {site.client_id: round(bed.constant_share(site), 3) for site in bed.sites}}
        case _:
            raise SystemExit(f"{arm!r} is no arm; see --help")
    return {"seconds": round(time.process_time() - started, 1), **_scores(bed, model)}


def _alone(bed: Testbed, rate: float, passes: int) -> Figures:
    """`sites` has the right answers of each site's model, and `right` their mean."""
    sites = {site.client_id: _scores(bed, trained_alone(bed, site, rate, passes))["right"] for site in bed.sites}
    return {"right": {name: round(fmean(own[name] for own in sites.values()), 3) for name in sites}, "sites": sites}


def _default(bed: Testbed, words: Sequence[str]) -> Figures:
    """`sites` has the figures of their own models. At equal ranks, `curve` has those of each evaluated round."""
    started = time.process_time()
    evaluated = []
    finished = federate(bed, "default", words, GLOBAL_RANK, lambda at: evaluated.append((time.process_time(), at)))
    rounds_ended = time.process_time()
    models = _site_models(bed, finished)
    ended = time.process_time()
    state = finished.checkpoint.state
    curve = []
    for at, checkpoint in evaluated if len({site.rank for site in bed.sites}) == 1 else ():
        right = _scores(bed, SiteAdapter(checkpoint.adapter, {}))["right"]
        curve.append([checkpoint.state.round, round(at - started, 1), round(fmean(right.values()), 3)])
    return {
        "seconds": round(ended - started, 1),
        "local_pass_seconds": round(ended - rounds_ended, 1),
        "passes": state.training and round(state.training.passes or 0, 2),
        "rounds": state.round,
        "best_round": state.result_round,
        "trained_ranks": [each.rank for each in state.history[0].contributions],
        **_scores(bed, SiteAdapter(finished.checkpoint.adapter, {})),
        "sites": {name: _scores(bed, model)["right"] for name, model in models.items()},
        "curve": curve,
    }


def _site_models(bed: Testbed, finished: FinishedFederation) -> dict[str, SiteAdapter]:
    handout = AdapterDistributor(finished.setup.manifest, finished.checkpoint.adapter)
    models = {}
    for site in bed.sites:
        got = handout.for_rank(site.rank)
        stage = plan_for(rounds_of(finished, site), site.num_examples).own
        own = SimulatedSite(bed.work, site, uses_flashcards=True)
        choice, found = own.personalize(SiteAdapter(got.adapter, got.remainder), stage, None)
        models[site.client_id] = found[choice.kept]
    return models


def _scores(bed: Testbed, model: SiteAdapter) -> Figures:
    found = {
        site.client_id: bed.work.evaluate(
            model.adapter, EvaluationSet("validation", site.test), scaling=1.0, remainder=model.remainder
        )
        for site in bed.sites
    }
    right = {name: round(each.metrics[WHOLE_ANSWERS], 3) for name, each in found.items()}
    return {"right": right, "loss": round(fmean(each.loss for each in found.values()), 4)}
