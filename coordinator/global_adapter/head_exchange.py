"""Execution of the `SumStatistics` command: adds an exchange's statistics to the running sum and computes the head."""

from collections.abc import Iterator

import numpy as np

from raflora.common.errors import NotFinite, OutOfBounds, RafloraError
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import encoded_pieces
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer, label_impurity, site_impurity
from raflora.common.lora.ridge_head import with_ridge_head
from raflora.common.lora.statistics_file import (
    StatisticsLayout,
    check_statistics,
    decode_statistics,
    encode_statistics,
    from_secure_sum,
    max_count_of,
)
from raflora.common.privacy.queries import Query, SumRequest, head_size
from raflora.common.recipe.versions import FOURTH, Recipe
from raflora.common.secure_aggregation.wide_sum import STEP, from_wide_words
from raflora.common.tasks import Target, task_spec
from raflora.coordinator.aggregation.closed_form_head import skew_factor, with_closed_form_head
from raflora.coordinator.aggregation.secure_aggregation import wide_total
from raflora.coordinator.federation.requests import PublishHead
from raflora.coordinator.federation.rounds import OpenRound
from raflora.coordinator.federation.step import SumStatistics
from raflora.coordinator.global_adapter.merging import AdapterDiverged, check_slices
from raflora.coordinator.global_adapter.noised_sums import after_head_sum
from raflora.coordinator.global_adapter.slices import read_global_adapter
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.secure_aggregation.merging import inputs_of, noised_total
from raflora.coordinator.stores.blobs import FileBlobs

MIN_COVERAGE = 0.5  # of the records; with less, many of the head's rows would be random


class NoHead(RafloraError):
    """The statistics do not determine a usable head."""

    reason = "no_head"


def compute_head(command: SumStatistics, manifest: Manifest, blobs: FileBlobs) -> PublishHead:
    """Sum the statistics, compute the head, and store both durably. Blocking and deterministic.

    Raises NoHead, CorruptStore if a blob changed on disk, or InvalidRequest if a secure sum is invalid.
    """
    if not command.inputs:
        return _restored_head(command, manifest, blobs)
    layout = manifest.statistics_layout
    masked = command.masked
    if masked and command.query:
        return _private_head(command, masked, manifest, blobs)
    total, impurities = _unmasked(masked, manifest, blobs) if masked else summed(_summands(command, layout, blobs))
    if command.statistics_digest:
        total += stored_sum(blobs, command.statistics_digest, layout.layer)
    if masked and not layout.sums_impurity:  # late joiners must not look like skew either
        impurities = label_impurity(total.counts)
    previous = read_global_adapter(blobs, manifest, command.previous_digest)
    adapter = solve_head(command, previous, (total, impurities), manifest)
    statistics_digest = blobs.put(encode_statistics(total, StatisticsLayout(layout.layer, is_sum=True)))
    digests = blobs.put_pieces(encoded_pieces(adapter)), statistics_digest
    return publication(command, total, impurities, digests, manifest.recipe)


def stored_sum(blobs: FileBlobs, digest: str, layer: OutputLayer) -> HeadStatistics:
    """Read the running sum of the head statistics. Blocking."""
    content = blobs.verify(digest).read_bytes()
    return decode_statistics(content, StatisticsLayout(layer, is_sum=True), "the sum of the head statistics")


def summed(statistics: Iterator[HeadStatistics]) -> tuple[HeadStatistics, float]:
    """Return the sum of the statistics and the sum of their label impurities, holding one at a time."""
    total = next(statistics)
    impurities = site_impurity(total.counts)
    for each in statistics:
        total = total + each
        impurities = impurities + site_impurity(each.counts)
    return total, impurities


def publication(
    command: SumStatistics,
    total: HeadStatistics,
    new_impurities: float,
    digests: tuple[str, str],
    recipe: Recipe = FOURTH,
) -> PublishHead:
    """Return the request that publishes a head. `digests` are those of the adapter and of the running sum."""
    impurities = command.site_impurities + new_impurities
    missing = int(np.sum(total.counts == 0))
    return PublishHead(command.attempt, *digests, missing, impurities, skew_factor(impurities, total.counts, recipe))


def solve_head(
    command: SumStatistics, previous: Adapter, sums: tuple[HeadStatistics, float], manifest: Manifest
) -> Adapter:
    """Return the adapter with the head for the sum of all statistics and the new sites' impurities. Raises NoHead."""
    total = sums[0]
    site_impurities = command.site_impurities + sums[1]
    records = sum(each.update.num_examples for each in command.inputs)
    if not command.statistics_digest and total.counts.sum() < MIN_COVERAGE * records:
        raise NoHead(
            f"the statistics cover only {total.counts.sum():.0f} of {records} records, because sites withhold classes "
            "with fewer than policy.min_class_records records"
        )
    layer = manifest.closed_form_layer
    assert layer is not None, "the federation has no closed-form head"  # noqa: S101
    recipe = manifest.recipe
    skew = skew_factor(site_impurities, total.counts, recipe)
    target = task_spec(manifest.model.task).target
    try:
        if layer.num_targets:
            adapter = with_ridge_head(previous, layer, total, of_labels=target is Target.LABEL_SET, recipe=recipe)
        else:
            adapter = with_closed_form_head(
                previous, layer, total, skew, of_tokens=target is Target.TAGS, recipe=recipe
            )
        if adapter is None and layer.num_targets:
            raise NoHead(f"the features of the {total.counts.sum():.0f} records in the statistics do not vary")
        if adapter is None:
            known = np.count_nonzero(total.counts)
            raise NoHead(
                f"the statistics cover {known} of {layer.num_classes} classes with {total.counts.sum():.0f} records; "
                "a head needs two classes whose features vary"
            )
        encoded_pieces(adapter)  # rejects values that are not finite
        check_slices(adapter, manifest, ())
    except (np.linalg.LinAlgError, NotFinite, AdapterDiverged) as error:
        raise NoHead("the computed head has values that are too large or not finite") from error
    return adapter


def _restored_head(command: SumStatistics, manifest: Manifest, blobs: FileBlobs) -> PublishHead:
    """Compute the head again in an exchange that adds no statistics."""
    total = stored_sum(blobs, command.statistics_digest, manifest.statistics_layout.layer)
    previous = read_global_adapter(blobs, manifest, command.previous_digest)
    adapter = solve_head(command, previous, (total, 0.0), manifest)
    return publication(command, total, 0.0, (blobs.put_pieces(encoded_pieces(adapter)), command.statistics_digest))


def _private_head(command: SumStatistics, closed: OpenRound, manifest: Manifest, blobs: FileBlobs) -> PublishHead:
    """Apply one of a private head's sums, and store the result durably."""
    for each in command.inputs:
        blobs.verify(each.update.digest)
    whitening = blobs.verify(command.statistics_digest).read_bytes() if command.statistics_digest else b""
    request = SumRequest(Query(command.query), 1.0, whitening)
    total = noised_total(manifest, closed, blobs, head_size(request.query, manifest.statistics_layout.layer))
    previous = read_global_adapter(blobs, manifest, command.previous_digest)
    adapter, whitening = after_head_sum(manifest, previous, request, total)
    check_slices(adapter, manifest, ())
    return PublishHead(command.attempt, blobs.put_pieces(encoded_pieces(adapter)), blobs.put(whitening), 0)


def _summands(command: SumStatistics, layout: StatisticsLayout, blobs: FileBlobs) -> Iterator[HeadStatistics]:
    """Yield the new statistics in the order of the client IDs."""
    for each in command.inputs:
        yield decode_statistics(blobs.verify(each.update.digest).read_bytes(), layout, f"client {each.client_id!r}")


def _unmasked(closed: OpenRound, manifest: Manifest, blobs: FileBlobs) -> tuple[HeadStatistics, float]:
    """Unmask a secure sum and check it, since no member's statistics could be checked."""
    for each in closed.contributions:
        blobs.verify(each.update.digest)
    inputs = inputs_of(manifest, closed, blobs)
    layout = manifest.statistics_layout
    total, impurities = from_secure_sum(from_wide_words(wide_total(inputs, layout.num_words)), layout)
    num_examples = sum(inputs.roster.member(name).num_examples for name in inputs.vectors)
    members = len(inputs.vectors)
    whose = f"the secure sum of the head statistics of {members} sites"
    check_statistics(total, max_count_of(manifest.model.task, num_examples), whose, error=members * STEP / 2)
    if not 0 <= impurities <= total.counts.sum():
        raise OutOfBounds(f"{whose}: a label impurity of {impurities:g}; expected 0 to {total.counts.sum():.0f}")
    return total, impurities
