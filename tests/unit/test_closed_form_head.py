"""The closed-form head against scikit-learn's linear discriminant, its calibration, and the label-skew factor."""

from dataclasses import replace

import numpy as np
import pytest
from coordinators import SPEC
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from sklearn.metrics import log_loss

from raflora.common.lora.adapter import Adapter, AdapterSpec, TensorShape, initial_adapter
from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer, implied_shares, site_impurity
from raflora.common.recipe.versions import FOURTH
from raflora.coordinator.aggregation.closed_form_head import (
    skew_factor,
    with_closed_form_head,
    with_identity_hidden_layers,
)

WIDTH = 24
SHARES = (0.6, 0.35, 0.05)
HEADLESS = Adapter(initial_adapter(SPEC, 1, seed=0).modules, {})


def sample(count, distance, seed):
    """Return correlated Gaussian features far from the origin, and their labels."""
    fixed = np.random.default_rng(0)
    drawn = np.random.default_rng(seed)
    means = distance * fixed.standard_normal((3, WIDTH))
    mixing = fixed.standard_normal((WIDTH, WIDTH)) / WIDTH**0.5
    labels = drawn.choice(3, count, p=SHARES)
    return 5.0 + (means[labels] + drawn.standard_normal((count, WIDTH))) @ mixing, labels


def statistics_of(features, labels, classes=3):
    members = np.eye(classes)[labels]
    return HeadStatistics(members.sum(axis=0), members.T @ features, features.T @ features)


def solved(statistics, has_bias=True):
    return with_closed_form_head(HEADLESS, OutputLayer("head", len(statistics.counts), WIDTH, has_bias), statistics)


def logits_of(adapter, features):
    return features @ adapter.tensors["head.weight"].T + adapter.tensors.get("head.bias", 0.0)


def loss_of(logits, labels):
    return log_loss(labels, np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True))


@pytest.mark.parametrize("has_bias", [True, False])
def test_it_is_as_accurate_as_a_linear_discriminant_on_the_pooled_records(has_bias):
    train = sample(2000, 0.4, seed=1)
    (features, labels) = sample(4000, 0.4, seed=2)
    reference = LinearDiscriminantAnalysis(solver="lsqr", shrinkage=0.5).fit(*train).score(features, labels)
    found = logits_of(solved(statistics_of(*train), has_bias), features).argmax(axis=1)
    assert reference > max(SHARES) + 0.1
    assert np.mean(found == labels) > reference - 0.01


@pytest.mark.parametrize("count", [120, 2000])
def test_with_overlapping_classes_no_other_temperature_is_much_better(count):
    features, labels = sample(4000, 0.25, seed=2)
    statistics = statistics_of(*sample(count, 0.25, seed=1))
    calibrated = replace(FOURTH, two_classes_confidence=1.0)  # the recipe then takes some confidence away on purpose
    head = with_closed_form_head(HEADLESS, OutputLayer("head", 3, WIDTH, True), statistics, recipe=calibrated)
    logits = logits_of(head, features)
    assert loss_of(logits, labels) < 1.03 * min(loss_of(scale * logits, labels) for scale in np.geomspace(0.2, 5, 21))


def test_separable_classes_get_a_small_margin_and_the_rare_one_is_still_found():
    features, labels = sample(2000, 3.0, seed=1)
    logits = logits_of(solved(statistics_of(features, labels)), features)
    assert (logits.argmax(axis=1) == labels).all()
    assert np.mean(logits[np.arange(len(labels)), labels] - logits.mean(axis=1)) == pytest.approx(
        FOURTH.few_classes_margin, rel=0.1
    )


@pytest.mark.parametrize(
    ("classes", "of_tokens", "margin"), [(30, False, 2.0), (60, False, 1.5), (60, True, FOURTH.token_margin)]
)
def test_the_margin_follows_the_number_of_classes_and_the_task(classes, of_tokens, margin):
    drawn = np.random.default_rng(0)
    labels = np.arange(3000) % classes
    features = 3 * drawn.standard_normal((classes, WIDTH))[labels] + drawn.standard_normal((3000, WIDTH))
    layer = OutputLayer("head", classes, WIDTH, has_bias=True)
    statistics = statistics_of(features, labels, classes)
    logits = logits_of(with_closed_form_head(HEADLESS, layer, statistics, of_tokens=of_tokens), features)
    assert np.mean(logits[np.arange(3000), labels] - logits.mean(axis=1)) == pytest.approx(margin, rel=0.05)


def test_hidden_and_normalization_layers_pass_the_features_on():
    shapes = {"dense.weight": (4, 4), "dense.bias": (4,), "norm.weight": (4,), "norm.bias": (4,), "out.weight": (3, 4)}
    seeded = initial_adapter(AdapterSpec(SPEC.modules, tuple(TensorShape(*each) for each in shapes.items())), 1, seed=0)
    found = with_identity_hidden_layers(seeded, OutputLayer("out", 3, 4, has_bias=False)).tensors
    features = np.array([-0.4, -0.1, 0.0, 2.0])
    hidden = np.maximum(found["dense.weight"] @ features + found["dense.bias"], 0)
    np.testing.assert_allclose(hidden * found["norm.weight"] + found["norm.bias"], features / 2 + 0.25)
    np.testing.assert_array_equal(found["out.weight"], seeded.tensors["out.weight"])


def test_under_strong_label_skew_the_head_keeps_its_confidence():
    statistics = statistics_of(*sample(2000, 3.0, seed=1))
    layer = OutputLayer("head", 3, WIDTH, has_bias=True)
    usual, skewed = (with_closed_form_head(HEADLESS, layer, statistics, skew).tensors for skew in (1.0, 0.25))
    np.testing.assert_allclose(skewed["head.weight"], 2 * usual["head.weight"], rtol=1e-5)


def test_a_class_without_records_gets_a_row_of_the_usual_size_but_is_not_predicted():
    features, labels = sample(500, 1.0, seed=1)
    adapter = solved(statistics_of(features, labels, classes=4))
    lengths = np.linalg.norm(adapter.tensors["head.weight"], axis=1)
    assert lengths[:3].min() / 2 < lengths[3] < lengths[:3].max() * 2
    assert 3 not in logits_of(adapter, features).argmax(axis=1)


@pytest.mark.parametrize("has_bias", [True, False])
def test_the_weights_imply_the_class_shares(has_bias):
    statistics = statistics_of(*sample(2000, 1.0, seed=1))
    weight = solved(statistics, has_bias).tensors["head.weight"].astype(float)
    assert implied_shares(weight) == pytest.approx(statistics.counts / 2000, abs=1e-3)


def test_one_class_or_constant_features_determine_no_head():
    features, labels = sample(100, 1.0, seed=1)
    assert solved(statistics_of(features, 0 * labels)) is None
    assert solved(statistics_of(np.ones_like(features), labels)) is None


@pytest.mark.parametrize(
    ("sites", "expected"),
    [
        ([[10, 30, 0], [20, 60, 0]], 1.0),
        ([[10, 90], [90, 10]], 1.0),
        ([[10, 10, 0, 0], [0, 0, 10, 10]], 0.05),
        ([[10, 10, 0], [0, 10, 10]], 0.525),
    ],
)
def test_the_skew_factor_falls_as_sites_hold_fewer_classes(sites, expected):
    counts = np.array(sites, float)
    assert skew_factor(sum(map(site_impurity, counts)), counts.sum(axis=0)) == pytest.approx(expected)
