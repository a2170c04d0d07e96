"""A site continues in its shuffled records where it stopped, in fixed blocks."""

from collections import Counter, defaultdict
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.cursor import GAP, Cursor, round_blocks
from raflora.common.recipe.epoch_parts import part_indices
from raflora.common.recipe.partial_training import TimeLimit, stopping_points
from raflora.common.recipe.round_plan import min_batches_for
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.worker.agent.messages import Blob, MaskedTask, Task, TaskKind
from raflora.worker.agent.personalization.history import Federation, TrainingHistory
from raflora.worker.agent.positions import record_position, start_position
from raflora.worker.trainer_protocol import Load, ModelOrder

PLAN = TrainingPlan(1e-3, 0, 1.0, 8, 0.0, 1.0, 0, 0, epoch_parts=3)
ROUNDS = st.lists(st.tuples(st.floats(0.001, 4.0), st.integers(0, 20)), min_size=2, max_size=12)


def trained_in(rounds, num_examples, min_examples=1):
    """Yield the examples of each round, given as its length and the earliest point at which it runs out of time."""
    cursor = Cursor(0.0, min_batches_for(min_examples, PLAN.batch_size))
    for seed, (local_epochs, cut) in enumerate(rounds):
        blocks = round_blocks(cursor, replace(PLAN, local_epochs=local_epochs), num_examples)
        points = list(stopping_points(TimeLimit(0.0), blocks.stops[-1], blocks.stops))
        stopped_after = points[cut] if cut < len(points) else 0
        yield [index for index in blocks.indices(seed)[: stopped_after * PLAN.batch_size or None] if index != GAP]
        cursor = replace(cursor, position=blocks.position_after(stopped_after))


@settings(derandomize=True, deadline=None)
@given(ROUNDS, st.integers(1, 1500))
def test_every_record_is_trained_equally_often_wherever_rounds_stop(rounds, num_examples):
    counts = Counter(dict.fromkeys(range(num_examples), 0))
    for examples in trained_in(rounds, num_examples):
        counts.update(examples)
        assert max(counts.values()) - min(counts.values()) <= 1


@settings(derandomize=True, deadline=None)
@given(ROUNDS, st.integers(400, 1500), st.sampled_from([1, 100]))
def test_no_combination_of_rounds_singles_out_a_few_records(rounds, num_examples, min_examples):
    trained = [Counter(examples) for examples in trained_in(rounds, num_examples, min_examples)]
    alike = defaultdict(list)
    for example in range(num_examples):
        alike[tuple(counts[example] for counts in trained)].append(example)
    assert min(map(len, alike.values())) >= max(25, min_examples)


@pytest.mark.parametrize("num_examples", [5, 70, 1001])
def test_whole_rounds_train_on_the_parts_of_an_epoch(num_examples):
    found = [sorted(examples) for examples in trained_in([(1.0, 99)] * 7, num_examples)]
    assert found == [part_indices(replace(PLAN, part_number=number), num_examples) for number in range(7)]


def test_short_rounds_complete_exactly_their_passes():
    counts = Counter(example for examples in trained_in([(9 / 70, 99)] * 70, 4000) for example in examples)
    assert (len(counts), set(counts.values())) == (4000, {3})


def test_a_site_continues_after_its_latest_round_in_the_adapter(tmp_path):
    task = Task(TaskKind.TRAIN, 4, 1, 1, 2, 1.0, Blob("", 0), PLAN, "manifest", continues_round=2)
    for number in (1, 2, 3, 4):
        record_position(tmp_path, replace(task, round=number), number / 10)
    masked = replace(task, masked=MaskedTask(MaskedStep.WORK, 3, ()))
    assert start_position(tmp_path, task) == 0.2, "its update of round 3 came too late"
    assert start_position(tmp_path, masked) == 0.3, "it does not take the coordinator's word for that"
    assert start_position(tmp_path, replace(masked, discarded_rounds=(2, 3))) == 0.1
    assert start_position(tmp_path, replace(task, manifest_digest="other")) == 0
    (tmp_path / "positions.json").write_text('{"manifest_digest": "manifest", "after_round": {"2": NaN}}')
    assert start_position(tmp_path, task) == 0


@pytest.mark.parametrize(("length", "steps"), [(0.25, [10, 20, 20]), (1.0, [5] * 10), (0.0, [5] * 10)])
def test_local_training_joins_short_rounds(length, steps):
    federation = Federation(Load("", ModelOrder("causal-lm", (), (), (), 2, 0)), "", "", 8)
    plans = dict.fromkeys(range(1, 11), replace(PLAN, local_steps=5, local_epochs=length))
    assert [plan.local_steps for plan in TrainingHistory(federation, plans).rounds] == steps
