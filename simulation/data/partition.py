"""IID and non-IID partitions of a dataset among clients. Pure and seeded: equal arguments give equal partitions."""

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import seeded_generator

Indices = NDArray[np.int64]


def dirichlet_partition(
    labels: Sequence[int], num_clients: int, *, alpha: float, seed: int, at_least: int = 1, size_ratio: float = 1.0
) -> list[Indices]:
    """Partition the examples among clients, drawing each label's proportions from Dirichlet(alpha).

    Every example goes to exactly one client, and every client gets at least `at_least` examples. With a small alpha
    each client sees few labels; with a large alpha all clients see the same distribution. Indices are sorted.
    The last client's expected size is `size_ratio` times the first's. Raises InvalidRequest if there are too few
    examples.
    """
    kinds = np.asarray(labels)
    if num_clients < 1 or alpha <= 0 or kinds.size < num_clients * at_least:
        raise InvalidRequest(
            f"partition: {kinds.size} examples, {num_clients} clients with at least {at_least} each, alpha {alpha}"
        )
    # Use the seed directly, not a named stream: the published partitions of the demo's digits depend on it.
    generator = np.random.Generator(np.random.PCG64(seed))
    parts: list[list[int]] = [[] for _ in range(num_clients)]
    sizes = np.geomspace(1.0, size_ratio, num_clients)
    for kind in np.unique(kinds):
        members = generator.permutation(np.flatnonzero(kinds == kind))
        shares = generator.dirichlet(alpha * sizes / sizes.mean())
        cuts = np.round(np.cumsum(shares)[:-1] * members.size).astype(int)
        for part, chunk in zip(parts, np.split(members, cuts), strict=True):
            part.extend(int(index) for index in chunk)
    return _filled_up(parts, at_least)


def iid_partition(num_examples: int, num_clients: int, *, seed: int) -> list[Indices]:
    """Partition the examples at random, as evenly as possible. Indices are sorted. Raises InvalidRequest."""
    if not 1 <= num_clients <= num_examples:
        raise InvalidRequest(f"partition: {num_examples} examples cannot be divided among {num_clients} clients")
    order = seeded_generator("iid", seed).permutation(num_examples)
    return [np.sort(part.astype(np.int64)) for part in np.array_split(order, num_clients)]


def shard_partition(
    labels: Sequence[int], num_clients: int, *, shards_per_client: int, seed: int, at_least: int = 1
) -> list[Indices]:
    """Sort the examples by label, split them into equal shards, and give each client `shards_per_client` at random.

    Every example goes to exactly one client. A client with fewer than `at_least` examples takes some from the largest
    client. Indices are sorted. Raises InvalidRequest if there are too few examples.
    """
    kinds = np.asarray(labels)
    num_shards = num_clients * shards_per_client
    if num_shards < 1 or kinds.size < max(num_shards, num_clients * at_least):
        raise InvalidRequest(
            f"partition: {kinds.size} examples, {num_clients} clients with {shards_per_client} shards and at least "
            f"{at_least} examples each"
        )
    generator = seeded_generator("shards", seed)
    shuffled = generator.permutation(kinds.size)  # otherwise the file order would decide which examples share a shard
    shards = np.array_split(shuffled[np.argsort(kinds[shuffled], kind="stable")], num_shards)
    dealt = generator.permutation(num_shards).reshape(num_clients, shards_per_client)
    parts = [[int(index) for shard in own for index in shards[shard]] for own in dealt]
    return _filled_up(parts, at_least)


def natural_partition(groups: Sequence[str], num_clients: int, *, seed: int, at_least: int = 1) -> list[Indices]:
    """Divide the clients evenly among the data's own groups, and each group's examples randomly among its clients.

    `groups` holds each example's group. Leftover clients go to the largest groups. With more groups than clients, each
    client gets several whole groups. Indices are sorted. Raises InvalidRequest, naming the group, if a client would get
    fewer than `at_least` examples, because taking examples from another group would blur the partition.
    """
    members = {name: np.flatnonzero(np.asarray(groups, dtype=str) == name) for name in sorted(set(groups))}
    generator = seeded_generator("natural", seed)
    parts: list[Indices] = []
    if 1 <= num_clients < len(members):
        dealt = [list(members)[index] for index in generator.permutation(len(members))]
        hands = [dealt[client::num_clients] for client in range(num_clients)]
        named = [(" and ".join(hand[:3]), np.concatenate([members[name] for name in hand])) for hand in hands]
    else:
        named = []
        for name, clients in _clients_per_group(members, num_clients).items():
            order = generator.permutation(members[name])
            named += [(name, part) for part in np.array_split(order, clients)]
    for name, part in named:
        if part.size < at_least:
            raise InvalidRequest(
                f"partition: group {name!r} gives a client {part.size} examples, but at least {at_least} are required; "
                "lower min_examples or the number of clients"
            )
        parts.append(np.sort(part.astype(np.int64)))
    return parts


def skewed_sample(labels: Sequence[int], name: str, *, count: int, alpha: float, seed: int) -> Indices:
    """Sample one client's examples, seeded by its name, with a label distribution drawn from Dirichlet(alpha).

    This is for clients that do not know how many others there are, so two clients may hold the same example. Indices
    are sorted and unique. There are fewer than `count` only if the dataset is smaller.
    """
    kinds = np.asarray(labels)
    generator = seeded_generator(name, seed)
    present, positions = np.unique(kinds, return_inverse=True)
    mixture = generator.dirichlet(np.full(present.size, alpha))
    # Add a small constant, so that no weight is zero and any count can be drawn without replacement.
    weights = (mixture + 1e-6)[positions] / np.bincount(positions)[positions]
    chosen = generator.choice(kinds.size, size=min(count, kinds.size), replace=False, p=weights / weights.sum())
    return np.sort(chosen.astype(np.int64))


def _clients_per_group(members: Mapping[str, Indices], num_clients: int) -> dict[str, int]:
    """Return the number of clients in each group."""
    if not members or num_clients < 1:
        raise InvalidRequest(f"partition: {len(members)} groups cannot be divided among {num_clients} clients")
    each, left = divmod(num_clients, len(members))
    largest = sorted(members, key=lambda name: (-members[name].size, name))[:left]
    return {name: each + (name in largest) for name in members}


def _filled_up(parts: list[list[int]], at_least: int) -> list[Indices]:
    """Move examples from the largest part to the parts that have too few, and sort each."""
    for part in parts:
        while len(part) < at_least:
            part.append(max(parts, key=len).pop())
    return [np.sort(np.asarray(part, dtype=np.int64)) for part in parts]
