"""Update clipping scales down changes that exceed a multiple of the usual change, and leaves all others alone."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raflora.common.lora.adapter import (
    Adapter,
    AdapterSpec,
    Array,
    Factors,
    ModuleShape,
    TensorShape,
    effective,
    initial_adapter,
    slice_adapter,
)
from raflora.common.lora.codec import Layout, WireDtype, decode, digest_of, encode
from raflora.common.lora.core_matrix import core_spec, initial_cores
from raflora.coordinator.aggregation.clipping import ChangeRule, Clipping
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.methods import METHODS, make_method
from raflora.coordinator.aggregation.round import (
    AggregationInput,
    AggregationJob,
    AggregationResult,
    EffectiveUpdate,
    aggregate,
    aggregate_adapters,
)

SPEC = AdapterSpec(
    modules=(ModuleShape("encoder.q", 24, 16), ModuleShape("encoder.v", 10, 16)),
    tensors=(TensorShape("head.bias", (3,)), TensorShape("head.weight", (3, 5))),
)
GLOBAL_RANK = 8
RATE = 1e-2
RULE = ChangeRule(times=3.0, learning_rate=RATE)
RAFLORA = MethodOptions("raflora")
PREVIOUS = aggregate_adapters(  # not the initial adapter, whose lora_B is zero
    initial_adapter(SPEC, GLOBAL_RANK, seed=9),
    [EffectiveUpdate("founder", initial_adapter(SPEC, GLOBAL_RANK, seed=4), 1)],
    RAFLORA,
).adapter


@dataclass(frozen=True)
class Site:
    """A site that trains `steps` steps. Each step moves a parameter by about `pace` times the learning rate."""

    name: str
    rank: int = 4
    steps: int = 10
    pace: float = 0.5
    scaling: float = 1.0
    num_examples: int = 10

    def update(self, previous: Adapter = PREVIOUS, *, freezes_lora_A: bool = False) -> EffectiveUpdate:
        rng = np.random.default_rng(list(self.name.encode()))

        def moved(numbers: Array) -> Array:
            return numbers + np.float32(RATE * self.steps * self.pace) * rng.standard_normal(numbers.shape, np.float32)

        sent = slice_adapter(previous, self.rank, scaling=self.scaling)
        modules = {
            name: Factors(f.lora_A if freezes_lora_A else moved(f.lora_A), moved(f.lora_B))
            for name, f in sent.modules.items()
        }
        trained = Adapter(modules, {name: moved(tensor) for name, tensor in sent.tensors.items()})
        adapter = effective(trained, scaling=self.scaling)
        return EffectiveUpdate(self.name, adapter, self.num_examples, self.steps, self.scaling)


HONEST = (Site("ada"), Site("bob", rank=8), Site("cyd", rank=2, scaling=8.0))


def merged(sites: Sequence[Site], rule: ChangeRule | None = RULE) -> AggregationResult:
    return aggregate_adapters(PREVIOUS, [site.update() for site in sites], RAFLORA, rule=rule)


def names_in(clipping: Clipping) -> set[str]:
    return {part.client_id for part in clipping.clipped}


def distance(one: Adapter, other: Adapter) -> float:
    products = (f.lora_B @ f.lora_A - other.modules[n].lora_B @ other.modules[n].lora_A for n, f in one.modules.items())
    return float(np.sqrt(sum(np.sum(product**2) for product in products)))


# ---------------------------------------------------------------- reference implementation on flat vectors


def vectors(adapter: Adapter, scaling: float, bounds: Sequence[int]) -> Iterator[tuple[tuple[int, int], Array]]:
    """Yield each partition's parameters as one vector, without the client's scaling."""
    for low, high in zip((0, *bounds), bounds, strict=False):
        pieces = [
            (f.lora_A[low:high].ravel(), f.lora_B[:, low:high].ravel() / scaling) for f in adapter.modules.values()
        ]
        yield (low, high), np.concatenate([piece for pair in pieces for piece in pair]).astype(np.float64)
    yield (0, 0), np.concatenate([tensor.ravel() for tensor in adapter.tensors.values()]).astype(np.float64)


def expected_times(updates: Sequence[EffectiveUpdate]) -> Mapping[tuple[str, int, int], float]:
    changed = {}
    for update in updates:
        bounds = sorted({u.adapter.rank for u in updates if u.adapter.rank <= update.adapter.rank})
        after, before = (vectors(adapter, update.scaling, bounds) for adapter in (update.adapter, PREVIOUS))
        changed[update.client_id] = {span: now - then for (span, now), (_, then) in zip(after, before, strict=True)}
    went = {name: np.sqrt(np.mean(np.concatenate([*parts.values()]) ** 2)) for name, parts in changed.items()}
    times = {}
    for update in updates:
        others = [went[u.client_id] * max(1, update.steps / u.steps) for u in updates if u is not update]
        usual = median([*others, RATE * update.steps])
        for span, change in changed[update.client_id].items():
            times[(update.client_id, *span)] = np.sqrt(np.mean(change**2)) / usual
    return times


SITES = st.builds(
    Site,
    name=st.text("abcdefgh", min_size=3, max_size=6),
    rank=st.sampled_from([1, 2, 4, 8]),
    steps=st.sampled_from([1, 10, 200]),
    pace=st.sampled_from([1e-3, 0.1, 0.5, 1.0, 5.0, 1e3]),
    scaling=st.sampled_from([0.25, 1.0, 16.0]),
    num_examples=st.integers(1, 1000),
)


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(SITES, min_size=1, max_size=6, unique_by=lambda site: site.name))
def test_aggregation_with_clipping_matches_the_reference(sites: list[Site]) -> None:
    updates = [site.update() for site in sites]
    times = expected_times(updates)
    found = aggregate_adapters(PREVIOUS, updates, RAFLORA, rule=RULE)
    told = {(part.client_id, part.low, part.high): part.times for part in found.report.clipping.clipped}
    assert told == pytest.approx({key: value for key, value in times.items() if value > RULE.times}, rel=1e-4)

    def taken(update: EffectiveUpdate) -> EffectiveUpdate:
        adapter = update.adapter
        modules = {}
        kept = np.ones(GLOBAL_RANK)
        shares = {
            key[1:]: 1.0 / found if found > RULE.times else 1.0
            for key, found in times.items()
            if key[0] == update.client_id
        }
        head = shares.pop((0, 0))
        for (low, high), share in shares.items():
            kept[low:high] = share
        kept = kept[: adapter.rank]
        for name, f in adapter.modules.items():
            A = PREVIOUS.modules[name].lora_A[: f.rank]
            B = PREVIOUS.modules[name].lora_B[:, : f.rank]
            modules[name] = Factors(A + (f.lora_A - A) * kept[:, None], B + (f.lora_B - B) * kept)
        tensors = {name: was + head * (adapter.tensors[name] - was) for name, was in PREVIOUS.tensors.items()}
        return replace(update, adapter=Adapter(modules, tensors))

    by_hand = aggregate_adapters(PREVIOUS, [taken(update) for update in updates], RAFLORA)
    scale = max(1.0, by_hand.report.norm)
    assert distance(found.adapter, by_hand.adapter) < 1e-4 * scale
    for name, tensor in by_hand.adapter.tensors.items():
        np.testing.assert_allclose(found.adapter.tensors[name], tensor, rtol=1e-4, atol=1e-4)


# ---------------------------------------------------------------- scenarios


def test_clipping_leaves_an_honest_round_bitwise_unchanged() -> None:
    with_rule = merged(HONEST)
    without = merged(HONEST, rule=None)
    assert encode(with_rule.adapter) == encode(without.adapter)
    assert with_rule.report.clipping.clipped == ()
    assert 0.3 < with_rule.report.clipping.pace < 0.7


@pytest.mark.parametrize("rank", [2, 4, 8])
def test_a_thousandfold_update_of_a_small_site_barely_moves_the_adapter(rank: int) -> None:
    broken = Site("eve", rank=rank, pace=500.0, num_examples=2)
    alone = merged(HONEST)
    ruined = merged((*HONEST, broken), rule=None)
    guarded = merged((*HONEST, broken))
    honest_step = distance(alone.adapter, PREVIOUS)
    assert distance(ruined.adapter, alone.adapter) > 100 * honest_step
    assert distance(guarded.adapter, alone.adapter) < honest_step
    assert names_in(guarded.report.clipping) == {"eve"}


def test_only_the_oversized_partition_is_clipped() -> None:
    sent = Site("eve", rank=8).update()
    spoilt = {
        n: Factors(f.lora_A, f.lora_B * np.where(np.arange(8) < 4, 1, 1e4)) for n, f in sent.adapter.modules.items()
    }
    updates = [*(site.update() for site in HONEST), replace(sent, adapter=replace(sent.adapter, modules=spoilt))]
    clipped = aggregate_adapters(PREVIOUS, updates, RAFLORA, rule=RULE).report.clipping.clipped
    assert [(part.client_id, part.words) for part in clipped] == [("eve", "ranks 5-8")]


@pytest.mark.parametrize(
    ("sites", "clipped"),
    [
        ((Site("ada"), Site("eve", pace=500.0)), {"eve"}),  # two sites, in the first round
        ((Site("eve", pace=500.0),), {"eve"}),  # a single site
        ((Site("ada"), Site("eve", pace=0.0)), set()),  # a zero update does not get the others clipped
        ((Site("ada"), Site("bob", pace=0.0), Site("eve", pace=0.0)), set()),
        ((Site("ada"), Site("bob"), Site("eve", pace=500.0), Site("mal", pace=700.0)), {"eve", "mal"}),  # half of them
        ((Site("ada", steps=1), Site("bob", steps=400)), set()),  # different amounts of data
        ((Site("ada", steps=1), Site("bob", steps=2), Site("cyd", steps=400, pace=0.2)), set()),
        ((Site("ada", rank=2), Site("bob", rank=2), Site("cyd", rank=8)), set()),  # a lone owner
        ((Site("ada", rank=2), Site("bob", rank=2), Site("cyd", rank=8, pace=500.0)), {"cyd"}),
    ],
)
def test_only_oversized_updates_are_clipped(sites: tuple[Site, ...], clipped: set[str]) -> None:
    assert names_in(merged(sites).report.clipping) == clipped


def test_the_previous_round_sets_the_usual_change() -> None:
    sites = (Site("ada", pace=0.02), Site("eve", pace=1.0))  # with two sites, either could be the outlier
    assert names_in(merged(sites).report.clipping) == set()
    assert names_in(merged(sites, replace(RULE, pace=0.02)).report.clipping) == {"eve"}


def test_consistently_larger_steps_are_accepted_after_a_few_rounds() -> None:
    rule = RULE
    clipped = []
    for _ in range(5):
        clipping = merged([Site("ada", pace=40.0)], rule).report.clipping
        clipped.append(bool(clipping.clipped))
        rule = replace(RULE, pace=clipping.pace)
    assert clipped == [True, True, True, False, False]


def test_core_matrices_are_clipped_as_non_lora_tensors() -> None:
    begun = initial_cores(SPEC, GLOBAL_RANK, seed=1)
    sites = [*(replace(site, rank=GLOBAL_RANK) for site in HONEST), Site("eve", rank=GLOBAL_RANK, pace=500.0)]
    rng = np.random.default_rng(0)

    def update(site: Site) -> EffectiveUpdate:
        size = RATE * site.steps * site.pace
        moved = {
            name: t + np.float32(size) * rng.standard_normal(t.shape, np.float32) for name, t in begun.tensors.items()
        }
        return EffectiveUpdate(site.name, Adapter({}, moved), site.num_examples, site.steps)

    found = aggregate_adapters(begun, [update(site) for site in sites], MethodOptions("core"), rule=RULE)
    assert [(part.client_id, part.words) for part in found.report.clipping.clipped] == [("eve", "the non-LoRA tensors")]
    assert found.adapter.spec == core_spec(SPEC, GLOBAL_RANK)
    assert max(np.abs(tensor).max() for tensor in found.adapter.tensors.values()) < 1.0


@pytest.mark.parametrize("dtype", [WireDtype.FLOAT32, WireDtype.BFLOAT16])
@pytest.mark.parametrize("name", sorted(METHODS.keys() - {"core"}))
def test_files_and_memory_give_the_same_bytes(tmp_path: Path, name: str, dtype: WireDtype) -> None:
    options = MethodOptions(name)
    sites = (*HONEST, Site("eve", rank=8, pace=500.0, scaling=0.5))
    begun = initial_adapter(SPEC, GLOBAL_RANK, seed=9)
    (tmp_path / "previous").write_bytes(encode(begun))
    inputs = []
    updates = []
    for site in sites:
        update = site.update(begun, freezes_lora_A=make_method(options).freezes_lora_A)
        assert isinstance(update.adapter, Adapter)
        content = encode(effective(update.adapter, scaling=1 / site.scaling), dtype)
        path = tmp_path / site.name
        path.write_bytes(content)
        inputs.append(AggregationInput(site.name, path, site.rank, site.scaling, site.num_examples, site.steps))
        received = decode(content, Layout(SPEC, site.rank, dtype), site.name)
        updates.append(replace(update, adapter=effective(received, scaling=site.scaling)))
    job = AggregationJob(SPEC, dtype, GLOBAL_RANK, tmp_path / "previous", tuple(inputs), options, (2, 4, 8), RULE)
    stored = aggregate(job)
    held = aggregate_adapters(begun, updates, options, (2, 4, 8), RULE)
    assert names_in(stored.report.clipping) == {"eve"}
    assert stored.report == held.report
    assert digest_of(encode(stored.adapter)) == digest_of(encode(held.adapter))
