"""Input moments in simulated updates, and the exchange of basis sketches before round 1, where no client drops out."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.codec import decode, digest_of, encode
from raflora.common.moments_and_sketches.basis_sketch import sketch_roster
from raflora.common.secure_aggregation.roster import Attempt, Member
from raflora.coordinator.aggregation.secure_aggregation import MaskedSum
from raflora.coordinator.federation.requests import AbortRound, PublishHead
from raflora.coordinator.federation.rounds import OpenRound
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.moments_and_sketches.data_bases import mean_sketch, unmasked_sketch, with_bases
from raflora.simulation.clients.local_work import ModelWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.driver import DIVERGENCES, Driver, RoundCallbacks, Setup, failure_reason
from raflora.simulation.engine.secure_sum import sum_words
from raflora.worker.agent.secure_aggregation.vector import KeptTraining

if TYPE_CHECKING:
    from raflora.simulation.clients.torch_work import TorchWork


def sends_moments(setup: Setup) -> bool:
    """Return whether the clients send input moments with their updates."""
    return setup.manifest.adapter.merges_by_moments and setup.describes_inputs


def train_with_moments(*given: Any, **named: Any) -> Any:
    """A task's `slice_training` that adds the input moments of the core matrices to the update."""
    from raflora.worker.trainer.moments_and_sketches import input_moments  # noqa: PLC0415 - imports torch

    return input_moments.train_slice_with_moments(*given, **named)


def exchange_sketches(driver: Driver, opened: OpenRound, callbacks: RoundCallbacks) -> None:
    """Average all clients' basis sketches, and publish the initial adapter with their directions."""
    manifest = driver.setup.manifest
    try:
        sketches = list(_sketches(driver, opened, callbacks))
    except DIVERGENCES as error:
        driver.ask(AbortRound(opened.number, failure_reason(error)))
        return
    if manifest.protection.is_masked:
        mean = unmasked_sketch(_secure_sum(manifest, sketches))
    else:
        num_examples = [client.num_examples for client, _ in sketches]
        mean = mean_sketch([sketch for _, sketch in sketches], num_examples, manifest.adapter.global_rank)
    adapter = with_bases(driver.checkpoint.adapter, mean)
    driver.checkpoint = replace(driver.checkpoint, adapter=adapter)
    driver.ask(PublishHead(opened.attempt, digest_of(encode(adapter)), "", 0))


def _sketches(
    driver: Driver, opened: OpenRound, callbacks: RoundCallbacks
) -> Iterator[tuple[SimulatedClient, Adapter]]:
    """Submit and yield each client's sketch, in the order of the client IDs."""
    manifest = driver.setup.manifest
    work = driver.setup.work
    assert isinstance(work, ModelWork), "the clients offered sketches"  # noqa: S101
    for assignment, client, got in driver.handed_out(sorted(opened.assignments, key=lambda each: each.client_id)):
        layout = manifest.sketch_layout(assignment.rank)
        content = encode(work.apply(partial(_sketch_of, manifest, client, got.adapter, assignment.rank)), layout.dtype)
        driver.upload(opened, assignment, got.digest, content)
        callbacks.trained(replace(opened, number=1), 0)
        yield client, decode(content, layout, client.client_id)


def _sketch_of(manifest: Manifest, client: SimulatedClient, untrained: Adapter, rank: int, work: TorchWork) -> Adapter:
    """Compute a client's sketch, in the process that holds the model. Raises Diverged."""
    from raflora.worker.trainer.model.adapter import write_adapter  # noqa: PLC0415 - imports torch
    from raflora.worker.trainer.moments_and_sketches.basis_sketch import collect_sketch  # noqa: PLC0415

    write_adapter(work.model, untrained, scaling=manifest.scaling(rank))
    return collect_sketch(
        work.model,
        work.records(client.train),
        manifest.plan(1, client.client_id),
        manifest.sketch_layout(rank).rank,
        collator=work.collator,
        memory_batch=None,
        report=lambda *_: None,
    )


def _secure_sum(manifest: Manifest, sketches: Sequence[tuple[SimulatedClient, Adapter]]) -> MaskedSum:
    """Return what a coordinator would unmask of these basis sketches. Raises InvalidRequest for too few."""
    rank = manifest.adapter.global_rank
    members = [Member(c.client_id, c.client_id, c.rank, c.num_examples, 1.0, b"", b"") for c, _ in sketches]
    roster = sketch_roster(Attempt("", 0, 1), members, rank, manifest.aggregation.min_organisations)
    kept = {c.client_id: KeptTraining(None, sketch, manifest.sketch_layout(c.rank)) for c, sketch in sketches}
    return sum_words(roster, kept, AdapterSpec(manifest.spec.modules), rank)
