"""Benchmarks of the speed, error and memory of aggregation, through the public entry points."""

import tempfile
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.aggregation.contenders import MachineSpeed, dense_product, full_svd, padded_mean, raflora, stacked_qr
from benchmarks.aggregation.exactness import excess_error
from benchmarks.aggregation.memory import LAYERS, growth_mib, job_of, write_inputs
from benchmarks.common.cohorts import Cohort, CohortShape, cohort_of
from benchmarks.common.report import Figure, Goal, Say, at_most, once
from benchmarks.common.turns import Median, Turn, cpu_ratio, take_turns, timed
from raflora.common.lora.codec import digest_of, encode
from raflora.common.system.threads import MAX_THREADS
from raflora.coordinator.aggregation.round import AggregationJob, aggregate
from raflora.coordinator.global_adapter.merging import make_pool

PART = "aggregation"
# Clients of the rounds whose memory is compared.
_FEW = 10
_MANY = 1000
_CPU = "CPU seconds of one thread through aggregate_adapters, theirs over ours"
_WAYS: Mapping[str, Callable[[Cohort], object]] = {
    "ours": raflora,
    "qr": stacked_qr,
    "padded": padded_mean,
    "product": dense_product,
}
_EXACT = at_most(1e-6, 1e-8)

type Turns = Mapping[str, list[Turn]]


def _square(say: Say, repetitions: int) -> list[Figure]:
    """Time a 3072 x 3072 layer. Both cohorts share the slow full SVD, whose time depends only on the shape."""
    cohorts = {clients: cohort_of(CohortShape(3072, 3072, clients)) for clients in (50, 10)}
    machine = MachineSpeed()
    svd = partial(full_svd, dense_product(cohorts[50]))
    turns = _turns(say, repetitions, cohorts, svd=svd, multiply=machine.multiply, read=machine.read)
    shared = "; one full SVD a round for both cohorts"
    return [
        _dense("3072 x 3072, 50 clients", turns, "50", Goal(60, 150), shared),
        _dense("3072 x 3072, 10 clients", turns, "10", Goal(150, 500), shared),
        _qr("3072 x 3072, 50 clients", turns, "50", Goal(15, 40)),
        _qr("3072 x 3072, 10 clients", turns, "10", Goal(1.5, 3)),
        _exactness_costs("3072 x 3072, 50 clients", turns),
        _over_the_floor("3072 x 3072, 50 clients", turns, cohorts[50], machine),
    ]


def _small(say: Say, repetitions: int) -> list[Figure]:
    cohort = cohort_of(CohortShape(768, 768, 50))
    turns = _turns(say, repetitions, {50: cohort}, svd=partial(full_svd, dense_product(cohort)))
    return [
        _dense("768 x 768, 50 clients", turns, "50", Goal(6, 15)),
        _qr("768 x 768, 50 clients", turns, "50"),
        _exactness_costs("768 x 768, 50 clients", turns),
    ]


def _wide(say: Say, repetitions: int) -> list[Figure]:
    cohort = cohort_of(CohortShape(8192, 3072, 50))
    machine = MachineSpeed()
    others: dict[str, Callable[[], object]] = {
        "ours 50": partial(raflora, cohort),
        "multiply": machine.multiply,
        "read": machine.read,
    }
    turns = _turns(say, repetitions, {}, **others)
    return [_over_the_floor("8192 x 3072, 50 clients", turns, cohort, machine)]


def _turns(say: Say, repetitions: int, cohorts: Mapping[int, Cohort], **others: Callable[[], object]) -> Turns:
    """Time every implementation on every cohort, together with the additional contenders."""
    for k, cohort in cohorts.items():
        others |= {f"{name} {k}": partial(way, cohort) for name, way in _WAYS.items()}
    contenders = {name: timed(work) for name, work in others.items()}
    return take_turns(contenders, repetitions, lambda name: say(f"aggregation: {name} finished"))


def _excess(say: Say, repetitions: int) -> list[Figure]:
    """Measure the excess error, with one cohort of each kind per repetition."""
    found = []
    for past, clients in (("real", 50), ("real", 10), ("first", 50), ("flat", 50)):
        name = f"error over the optimal truncation, {past}, {clients} clients"
        say(name)
        shapes = [CohortShape(768, 1024, clients, past, seed) for seed in range(repetitions)]  # type: ignore[arg-type]
        note = "by the dense average in float64; 768 x 1024, one cohort a repetition"
        found.append(Figure(PART, name, Median.of(map(excess_error, shapes)), "", _EXACT, note))
    name = "error over the optimal truncation, real, 50 clients, 3072 x 3072"
    say(name)
    value = excess_error(CohortShape(3072, 3072, 50))
    return [*found, once(PART, name, value, "", _EXACT, note="by the dense average in float64; one cohort")]


def _memory(say: Say, _: int) -> list[Figure]:
    """Measure the memory growth. One run is enough, because it does not depend on other load."""
    say("aggregation memory")
    with tempfile.TemporaryDirectory(prefix="raflora-bench-") as folder:
        write_inputs(Path(folder))
        few, many = (growth_mib(Path(folder), clients) for clients in (_FEW, _MANY))
    note = (
        "peak growth through aggregate from files, on as many threads as a coordinator has by default (its cores, at "
        f"most {MAX_THREADS}); {LAYERS} of LLaMA-3B's 28 layers' q and v, once"
    )
    same = f"{note}; the clients share ten distinct files"
    bound = at_most(512, 256)
    return [
        once(PART, f"memory, {_MANY} clients over {_FEW}", many / few, "x", at_most(1.2, 1.1), note=same),
        once(PART, f"memory, {_MANY} clients", many, "MiB", bound, note=same),
        once(PART, f"memory, {_FEW} clients", few, "MiB", bound, note=note),
    ]


def _bytes(say: Say, repetitions: int) -> list[Figure]:
    """Measure the share of runs with identical output, across arrival orders, threads and one to three processes."""
    with tempfile.TemporaryDirectory(prefix="raflora-bench-") as name:
        folder = Path(name)
        write_inputs(folder, layers=1)
        job = job_of(folder, 30, layers=1)
        expected = _digest(job)
        same = []
        for turn in range(repetitions):
            shuffled = replace(job, inputs=(*job.inputs[turn::2], *job.inputs[:turn], *job.inputs[turn + 1 :: 2]))
            with make_pool(turn % 4) as pool:
                same.append(digest_of(encode(aggregate(shuffled, pool.map).adapter)) == expected)
            say("same bytes")
    note = (
        "shuffled arrival, on a coordinator's default threads and in 1, 2 and 3 processes, against one thread in "
        "order; nothing is restarted here: tests/integration/test_restart.py holds restarts to the same bytes"
    )
    return [once(PART, "same bytes", sum(same) / len(same), "of all runs", Goal(1, 1), note=note)]


def _digest(job: AggregationJob) -> str:
    return digest_of(encode(aggregate(job).adapter))


def _dense(what: str, turns: Turns, clients: str, goal: Goal, beside: str = "") -> Figure:
    both = [_sum(product, svd) for product, svd in zip(turns[f"product {clients}"], turns["svd"], strict=True)]
    ratio = cpu_ratio(both, turns[f"ours {clients}"])
    return Figure(PART, f"dense product and full SVD (FlexLoRA's way), {what}", ratio, "x", goal, _CPU + beside)


def _qr(what: str, turns: Turns, clients: str, goal: Goal | None = None) -> Figure:
    ratio = cpu_ratio(turns[f"qr {clients}"], turns[f"ours {clients}"])
    return Figure(PART, f"stacked QR and core SVD (HLoRA's way), {what}", ratio, "x", goal, _CPU)


def _exactness_costs(what: str, turns: Turns) -> Figure:
    ratio = cpu_ratio(turns["ours 50"], turns["padded 50"])
    note = "CPU seconds of ours over an average of the padded factors, which is not the average of the updates"
    return Figure(PART, f"what exactness costs, {what}", ratio, "x FedIT's", None, note)


def _over_the_floor(what: str, turns: Turns, cohort: Cohort, machine: MachineSpeed) -> Figure:
    rounds = zip(turns["ours 50"], turns["multiply"], turns["read"], strict=True)
    values = [ours.cpu_seconds / machine.floor_seconds(cohort, multiply, read) for ours, multiply, read in rounds]
    note = "CPU seconds over two multiplications by a block of the rank, at the rate of a large sgemm in the same round"
    return Figure(PART, f"time over the floor, {what}", Median.of(values), "x", at_most(5, 2.5), note)


def _sum(one: Turn, other: Turn) -> Turn:
    return Turn(one.wall_seconds + other.wall_seconds, one.cpu_seconds + other.cpu_seconds)


CASES = {
    "3072x3072": _square,
    "768x768": _small,
    "8192x3072": _wide,
    "excess": _excess,
    "memory": _memory,
    "bytes": _bytes,
}
