"""BLEU against all references of each input."""

import pytest

from benchmarks.bleu import corpus_bleu

pytestmark = pytest.mark.torch


def test_any_of_a_texts_own_references_counts():
    pub = "The Mill is a cheap pub."
    cafe = "Aromi serves coffee by the river."
    references = [["Low prices await you there.", "Try it.", pub], [cafe]]
    assert corpus_bleu([pub.upper(), cafe], references) == pytest.approx(100)
    assert corpus_bleu([cafe, pub], references) < 10
