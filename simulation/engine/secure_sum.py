"""Secure aggregation for simulated clients: the workers' own words, added up without the masks, which would cancel."""

from collections.abc import Mapping

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.common.modes import TrainedParts
from raflora.common.secure_aggregation.quantization import Words, usual_change
from raflora.common.secure_aggregation.roster import Attempt, Member
from raflora.common.secure_aggregation.training_roster import muon_reach, steps_in, training_roster
from raflora.coordinator.aggregation.secure_aggregation import MaskedSum, dequantized
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.local_work import LocalTask
from raflora.worker.agent.secure_aggregation.vector import KeptTraining, QuantizedUpdate, has_trained_cores

Trained = tuple[LocalTask, Adapter]  # with the update as the client stores it


def secure_sum(manifest: Manifest, attempt: Attempt, trained: Mapping[str, Trained]) -> MaskedSum:
    """Return what a coordinator would unmask. Each client is an organization. Raises InvalidRequest for too few."""
    members = [_member(manifest, *trained[client_id]) for client_id in sorted(trained)]
    plan = next(iter(trained.values()))[0].plan
    fewest = manifest.aggregation.min_organisations
    roster = training_roster(
        attempt, members, plan, fewest, has_cores=manifest.trained_parts is TrainedParts.FACTORS_AND_CORE
    )
    totals: dict[int, Words] = {}
    for client_id, (task, update) in trained.items():
        segments: dict[int, list[Words]] = {}
        for segment, _, words in QuantizedUpdate(_kept(manifest, task, update), roster, client_id).pieces():
            segments.setdefault(segment, []).append(words)
        for segment, pieces in segments.items():
            totals[segment] = np.concatenate(pieces) + totals.get(segment, np.uint16(0))
    return dequantized(
        roster, trained, lambda segment, *_: totals[segment], manifest.update_spec, manifest.adapter.global_rank
    )


def _member(manifest: Manifest, task: LocalTask, update: Adapter) -> Member:
    name = task.client.client_id
    has_cores = has_trained_cores(update, manifest.update_layout(update.rank))
    return Member(name, name, update.rank, task.client.num_examples, task.scaling, b"", b"", has_cores)


def _kept(manifest: Manifest, task: LocalTask, update: Adapter) -> KeptTraining:
    steps = steps_in(task.plan, task.client.num_examples)
    return KeptTraining(
        slice=task.adapter,
        update=update,
        layout=manifest.layout(update.rank),
        scaling=task.scaling,
        train_loss=None,
        usual=usual_change(task.plan.learning_rate, steps),
        max_change=manifest.aggregation.max_change or 0.0,
        update_layout=manifest.update_layout(update.rank),
        muon_reach=muon_reach(task.plan, steps),
    )
