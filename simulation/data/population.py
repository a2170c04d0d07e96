"""The clients of a simulated federation, each with its examples and LoRA rank. Pure and seeded.

The same labels, settings and seed give the same population on every machine. This module does not read data or train.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import assert_never

import numpy as np

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import seeded_generator
from raflora.simulation.data.partition import (
    Indices,
    dirichlet_partition,
    iid_partition,
    natural_partition,
    shard_partition,
)
from raflora.simulation.experiment import ClientsSection


@dataclass(frozen=True, eq=False)
class SimulatedClient:
    """One client's rank and data splits. The indices are sorted and point into the training data."""

    client_id: str
    rank: int
    train: Indices
    validation: Indices  # held out of training; used for tuning
    test: Indices = field(default_factory=lambda: np.empty(0, np.int64))  # held out; used to evaluate personalization

    @property
    def num_examples(self) -> int:
        """The number of training examples, which is also the weight of the client's update."""
        return int(self.train.size)


def make_population(
    labels: Sequence[int],
    groups: Sequence[str] | None,
    clients: ClientsSection,
    *,
    validation: float,
    test: float = 0.0,
    seed: int,
) -> tuple[SimulatedClient, ...]:
    """Partition the training data, assign ranks, and return the clients ordered by id.

    `groups` holds each example's group, for the natural partition. Raises InvalidRequest if the data cannot be
    partitioned as configured.
    """
    parts = _parts(labels, groups, clients, seed)
    ranks = _ranks([part.size for part in parts], clients, seed)
    digits = max(4, len(str(clients.count - 1)))
    population = []
    for number, (part, rank) in enumerate(zip(parts, ranks, strict=True)):
        client_id = f"client-{number:0{digits}}"
        rest, own_test = _hold_out(part, test, f"test/{client_id}", seed)
        train, held_out = _hold_out(rest, validation, f"validation/{client_id}", seed)
        population.append(SimulatedClient(client_id, rank, train, held_out, own_test))
    return tuple(population)


def pooled_client(population: Sequence[SimulatedClient]) -> SimulatedClient:
    """Return one client with the training and validation splits of all, so that held-out records stay held out."""
    return SimulatedClient(
        client_id="pooled",
        rank=max(client.rank for client in population),
        train=np.sort(np.concatenate([client.train for client in population])),
        validation=np.sort(np.concatenate([client.validation for client in population])),
    )


def rank_counts(ranks: Sequence[int], weights: Sequence[float], count: int) -> tuple[int, ...]:
    """Return how many of `count` clients have each rank, rounded by the largest remainder method."""
    shares = [Fraction(weight) for weight in weights] or [Fraction(1)] * len(ranks)
    quotas = [count * share / sum(shares) for share in shares]
    counts = [int(quota) for quota in quotas]
    by_remainder = sorted(range(len(ranks)), key=lambda level: counts[level] - quotas[level])
    for level in by_remainder[: count - sum(counts)]:
        counts[level] += 1
    return tuple(counts)


def _parts(
    labels: Sequence[int], groups: Sequence[str] | None, clients: ClientsSection, seed: int
) -> Sequence[Indices]:
    count = clients.count
    at_least = clients.min_examples
    match clients.partition:
        case "dirichlet":
            return dirichlet_partition(
                labels, count, alpha=clients.alpha, seed=seed, at_least=at_least, size_ratio=clients.size_ratio
            )
        case "shards":
            shards = clients.shards_per_client
            return shard_partition(labels, count, shards_per_client=shards, seed=seed, at_least=at_least)
        case "natural":
            if groups is None:
                raise InvalidRequest("partition 'natural': the data has no groups; give group_column or groups_file")
            return natural_partition(groups, count, seed=seed, at_least=at_least)
        case "iid":
            if len(labels) < count * at_least:
                raise InvalidRequest(
                    f"partition: {len(labels)} examples, {count} clients with at least {at_least} each"
                )
            return iid_partition(len(labels), count, seed=seed)
        case _:
            assert_never(clients.partition)


def _ranks(num_examples: Sequence[int], clients: ClientsSection, seed: int) -> list[int]:
    counts = rank_counts(clients.ranks, clients.rank_weights, clients.count)
    held = [rank for rank, count in zip(clients.ranks, counts, strict=True) for _ in range(count)]
    if clients.rank_order == "random":
        return [held[index] for index in seeded_generator("ranks", seed).permutation(len(held))]
    ranks = [0] * len(held)
    smallest_first = sorted(range(len(held)), key=lambda client: (num_examples[client], client))
    for client, rank in zip(smallest_first, sorted(held), strict=True):
        ranks[client] = rank
    return ranks


def _hold_out(part: Indices, share: float, name: str, seed: int) -> tuple[Indices, Indices]:
    """Split into training and held-out examples. A nonzero share holds out at least one example, but never all."""
    held = 0 if share == 0.0 else min(max(1, round(share * part.size)), part.size - 1)
    order = seeded_generator(name, seed).permutation(part)
    return np.sort(order[held:]), np.sort(order[:held])
