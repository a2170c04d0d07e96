"""One secure aggregation in a single process. The members and the coordinator use the product's own functions."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, initial_adapter, slice_adapter
from raflora.common.lora.codec import Layout, decode, encode
from raflora.common.secure_aggregation.crypto import public_of
from raflora.common.secure_aggregation.messages import read_revealed_shares, read_shares
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster
from raflora.coordinator.aggregation.secure_aggregation import MaskedInputs
from raflora.worker.agent.secure_aggregation.secrets import Secrets, agree_on_sharers, reveal_shares, share
from raflora.worker.agent.secure_aggregation.vector import KeptTraining, write_vector

ATTEMPT = Attempt("0" * 64, 3, 1)
LIMIT = 0.02
SCALING = 2.0


@dataclass(frozen=True)
class Site:
    """A client before the sum."""

    client_id: str
    rank: int
    num_examples: int = 100
    organisation: str = ""  # empty: the site is its own organization


def sites_of(ranks: Sequence[int]) -> tuple[Site, ...]:
    return tuple(Site(f"site-{place:02}", rank, 50 + 10 * place) for place, rank in enumerate(ranks))


def roster_of(sites: Sequence[Site], attempt: Attempt = ATTEMPT) -> tuple[Roster, dict[str, Secrets]]:
    kept = {site.client_id: Secrets.new(attempt, site.client_id, "") for site in sites}
    members = tuple(
        Member(
            site.client_id,
            site.organisation or site.client_id,
            site.rank,
            site.num_examples,
            SCALING,
            public_of(kept[site.client_id].channel_key),
            public_of(kept[site.client_id].mask_key),
        )
        for site in sites
    )
    return Roster(attempt, members, LIMIT), kept


def trained_at(
    folder: Path, spec: AdapterSpec, sites: Sequence[Site], global_rank: int
) -> tuple[Adapter, dict[str, KeptTraining]]:
    """Return a global adapter and each site's training result on its slice."""
    rng = np.random.default_rng(0)
    start = initial_adapter(spec, global_rank, seed=0)
    begun = {
        name: Factors(factors.lora_A, rng.normal(0, 0.1, factors.lora_B.shape).astype(np.float32))
        for name, factors in start.modules.items()
    }
    previous = Adapter(begun, start.tensors)
    trained = {}
    for site in sites:
        layout = Layout(spec, site.rank)
        received = slice_adapter(previous, site.rank, scaling=SCALING)

        def moved(array: np.ndarray) -> np.ndarray:
            return (array + rng.uniform(-LIMIT / 4, LIMIT / 4, array.shape)).astype(np.float32)

        modules = {name: Factors(moved(f.lora_A), moved(f.lora_B)) for name, f in received.modules.items()}
        after = Adapter(modules, {name: moved(tensor) for name, tensor in received.tensors.items()})
        paths = folder / f"{site.client_id}.slice", folder / f"{site.client_id}.update"
        for path, adapter in zip(paths, (received, after), strict=True):
            path.write_bytes(encode(adapter))
        trained[site.client_id] = KeptTraining(*paths, layout, SCALING, train_loss=1.5)
    return previous, trained


def summed(  # noqa: PLR0917 (what can happen to a sum)
    folder: Path,
    roster: Roster,
    kept: Mapping[str, Secrets],
    trained: Mapping[str, KeptTraining],
    lost: Collection[str] = (),
    silent: Collection[str] = (),
) -> tuple[MaskedInputs, dict[str, Secrets]]:
    """Run all four steps. `lost` sites share their secrets but send no vector; `silent` sites do not help unmask."""
    after = {client_id: share(secrets, roster) for client_id, secrets in kept.items()}
    shares = {m.client_id: read_shares(after[m.client_id].shares, roster, m) for m in roster.members}
    vectors = {}
    for client_id in sorted(set(kept) - set(lost)):
        after[client_id] = agree_on_sharers(after[client_id], roster, shares)
        vectors[client_id] = folder / f"{client_id}.vector"
        write_vector(vectors[client_id], trained[client_id], after[client_id], roster, frozenset(shares))
    openings = {}
    for client_id in sorted(set(vectors) - set(silent)):
        sealed = {sender: message.sealed[client_id] for sender, message in shares.items()}
        after[client_id], opening = reveal_shares(after[client_id], roster, sealed, vectors)
        openings[client_id] = read_revealed_shares(opening.to_bytes(), roster, shares, vectors, client_id)
    digests = {client_id: message.seed_digests for client_id, message in shares.items()}
    return MaskedInputs(roster, digests, vectors, openings), after


def without(roster: Roster, client_id: str) -> Roster:
    return replace(roster, members=tuple(m for m in roster.members if m.client_id != client_id))


def change_of(trained: KeptTraining, name: str) -> np.ndarray:
    after, before = (decode(path.read_bytes(), trained.layout, "") for path in (trained.update, trained.slice))
    if name in after.tensors:
        return (after.tensors[name].astype(float) - before.tensors[name]).reshape(1, -1)
    module, factor = name.rsplit(".", 1)
    one, other = (getattr(adapter.modules[module], factor).astype(float) for adapter in (after, before))
    return (one - other) * (trained.scaling if factor == "lora_B" else 1.0)
