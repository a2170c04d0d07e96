"""The file of head statistics: its format, the checks on its values, and its fixed-point form for a secure sum."""

from contextlib import suppress

import numpy as np
import pytest
from safetensors.numpy import load
from statistics_trainer import LAYER, NUM_EXAMPLES, statistics_of

from raflora.common.errors import AdapterMismatch, NotFinite, OutOfBounds, WrongSize
from raflora.common.lora import statistics_file
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer
from raflora.common.lora.statistics_file import (
    StatisticsLayout,
    check_statistics,
    decode_statistics,
    encode_statistics,
    read_values,
)
from raflora.common.secure_aggregation.wide_sum import MAX_SUM, STEP, from_wide_words, to_wide_words

LAYOUT = StatisticsLayout(LAYER)
CONTENT = encode_statistics(statistics_of("ada"), LAYOUT)


def receive(content: bytes, layout: StatisticsLayout = LAYOUT) -> None:
    check_statistics(decode_statistics(content, layout, "ada"), NUM_EXAMPLES, "ada")


def test_the_file_is_safetensors_with_the_upper_triangle_and_the_sum_is_exact() -> None:
    given = statistics_of("ada")
    exact = StatisticsLayout(LAYER, is_sum=True)
    tensors = load(CONTENT)
    assert (len(CONTENT), tensors["counts"].tolist()) == (LAYOUT.size_bytes, [19, 19, 2])
    np.testing.assert_array_equal(tensors["second_moment"], given.second_moment[np.triu_indices(4)].astype("f4"))
    again = decode_statistics(encode_statistics(given, exact), exact, "the sum")
    np.testing.assert_array_equal(again.second_moment, given.second_moment)
    np.testing.assert_array_equal(again.sums, given.sums)


@pytest.mark.parametrize(
    ("tensor", "place", "value", "error", "message"),
    [
        ("sums", (0, 0), np.nan, NotFinite, "sums contains NaN"),
        ("second_moment", (0, 1), 1e39, NotFinite, "second_moment contains NaN or infinity"),
        ("counts", 1, -1, OutOfBounds, "counts of class 1 is -1"),
        ("counts", 1, 2.5, OutOfBounds, "counts of class 1 is 2.5"),
        ("counts", 1, 20, OutOfBounds, "counts adds up to 41, but the declared examples allow at most 40"),
        ("counts", 2, 0, OutOfBounds, "sums of class 2 is not zero"),
        ("second_moment", (3, 3), 1e8, OutOfBounds, "second_moment of feature 3 implies a root mean square above"),
        ("second_moment", (0, 1), 500, OutOfBounds, "second_moment is not positive semi-definite"),
        ("second_moment", (0, 0), -1, OutOfBounds, "second_moment is not positive semi-definite"),
        ("sums", (0, 0), 100, OutOfBounds, "sums is larger than second_moment allows"),
    ],
)
def test_absurd_statistics_are_refused_by_name(tensor, place, value, error, message) -> None:
    statistics = statistics_of("ada")
    getattr(statistics, tensor)[place] = value
    with pytest.raises(error, match=f"ada: {message}"):
        receive(encode_statistics(statistics, LAYOUT))


def test_another_shape_or_size_is_refused() -> None:
    wider = OutputLayer("classifier", 3, 5, has_bias=True)
    with pytest.raises(AdapterMismatch, match=r"ada: second_moment is \('F32', \[15\]\), expected"):
        receive(encode_statistics(statistics_of("ada", wider), StatisticsLayout(wider)))
    with pytest.raises(WrongSize):
        receive(CONTENT + b"\0")


def test_a_site_that_withholds_every_class_passes() -> None:
    receive(encode_statistics(statistics_of("ada", min_records=99), LAYOUT))


@pytest.mark.parametrize(("offset", "spread"), [(0, 1), (500, 1e-3), (3, 0), (0, 1e-4)])
def test_rounding_never_makes_real_statistics_fail(offset: float, spread: float) -> None:
    layout = StatisticsLayout(OutputLayer("classifier", 3, 200, has_bias=True))  # more features than records
    features = np.random.default_rng(1).normal(offset, spread, (6, 200))
    members = np.eye(3)[[0, 1, 1, 2, 2, 2]]
    content = encode_statistics(HeadStatistics(members.sum(0), members.T @ features, features.T @ features), layout)
    receive(content, layout)
    summed = from_wide_words(to_wide_words(read_values(content, layout, "ada"), 3) * np.uint64(3))
    check_statistics(statistics_file.statistics_of(summed, layout.layer), 18, "the sum", error=3 * STEP / 2)


def test_values_that_could_overflow_a_secure_sum_are_not_masked() -> None:
    largest = np.array([MAX_SUM / 4, -MAX_SUM / 4])
    assert from_wide_words(to_wide_words(largest, 4) * np.uint64(4)).tolist() == [MAX_SUM, -MAX_SUM]
    with pytest.raises(OutOfBounds):
        to_wide_words(largest, 5)


def test_a_damaged_file_raises_only_typed_errors() -> None:
    generator = np.random.default_rng(7)
    for _ in range(2000):
        damaged = bytearray(CONTENT)
        for place in generator.integers(generator.choice([0, len(LAYOUT.header)]), len(CONTENT), 3):
            damaged[place] = generator.integers(256)
        with suppress(AdapterMismatch):
            receive(bytes(damaged[: generator.choice([len(CONTENT), generator.integers(len(CONTENT))])]))
