"""The default classifier's architecture gives transformers' own predictions, without padding or resident experts."""

import pytest
import torch
from identifier_classifier import tiny_identifier_classifier
from transformers import AutoConfig, AutoModelForTokenClassification, AutoTokenizer

from raflora.worker.deidentification.classifier import TokenClassifier

pytestmark = [pytest.mark.torch, pytest.mark.search]

TEXTS = ["Ada", "my name is Ada Lee and I call about my bill " * 3, "", "please call me back today"]


@pytest.fixture
def folder(tmp_path):
    folder = tiny_identifier_classifier(tmp_path)
    torch.manual_seed(0)
    config = AutoConfig.for_model(
        "openai_privacy_filter",
        **{"hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 2, "head_dim": 8, "num_attention_heads": 4},
        **{"num_local_experts": 6, "num_experts_per_tok": 2, "sliding_window": 3, "initializer_range": 0.5},
        vocab_size=len(AutoTokenizer.from_pretrained(folder)),
        id2label={0: "O", 1: "B-private_person"},
        pad_token_id=0,
        eos_token_id=0,
    )
    AutoModelForTokenClassification.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    return folder


def test_each_text_of_a_batch_gets_the_scores_that_transformers_gives_it_alone(folder):
    classifier = TokenClassifier("filter", folder, torch.device("cpu"))
    tokenizer = AutoTokenizer.from_pretrained(folder)
    plain = AutoModelForTokenClassification.from_pretrained(folder, dtype=torch.float32)
    for text, found in zip(TEXTS, classifier.predict(TEXTS), strict=True):
        tokens = tokenizer(text, return_offsets_mapping=True)
        scores = plain(torch.tensor([tokens["input_ids"] or [0]])).logits[0].softmax(-1)[:, 1].tolist()
        spans = zip(tokens["offset_mapping"], scores, strict=False)
        expected = {start: score for (start, end), score in spans if start < end and score >= 0.01}
        assert {each.start: each.score for each in found} == pytest.approx(expected, abs=1e-3)
        assert found or len(text) < 5
    experts = [each for name, each in classifier._model.named_parameters() if ".experts." in name]
    assert experts
    assert all(each.is_meta for each in experts)
