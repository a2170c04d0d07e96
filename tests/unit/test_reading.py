"""Tokenizers and image processors are compared by their behavior, not by the content of their files."""

import json
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tiny_models import (
    BERT_ORDER,
    CHAT_TEMPLATE,
    LLAMA_ORDER,
    VIT_ORDER,
    save_bert,
    save_dinov2,
    save_vit,
    tiny_llama,
)

from raflora.coordinator.membership.preprocessing_check import PreprocessingDigests
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.model.preprocessing import preprocessing_digests
from raflora.worker.trainer_protocol import ModelOrder


def reading(folder: Path, order: ModelOrder) -> Mapping[str, str]:
    return preprocessing_digests(load_model(ModelConfig(path=str(folder), device="cpu", offline=True), order))


def change(path: Path, **settings: Any) -> None:
    path.write_text(json.dumps({**json.loads(path.read_text()), **settings}, indent=7))


def test_a_tokenizer_with_different_casing_has_a_different_digest(tmp_path: Path) -> None:
    same = save_bert(tmp_path / "same")
    other = save_bert(tmp_path / "other")
    usual = reading(same, BERT_ORDER)
    change(same / "tokenizer.json", version="1.0")
    assert reading(same, BERT_ORDER) == usual
    change(other / "tokenizer.json", normalizer={"type": "Lowercase"})
    assert reading(other, BERT_ORDER).keys() == usual.keys() == {"tokenizer"}
    assert reading(other, BERT_ORDER) != usual


def test_a_chat_template_is_compared_by_its_output(tmp_path: Path) -> None:
    usual = reading(tiny_llama(tmp_path), LLAMA_ORDER)
    template = tmp_path / "chat_template.jinja"
    assert usual.keys() == {"tokenizer", "chat template"}
    template.write_text(CHAT_TEMPLATE + "{# the same #}")
    assert reading(tmp_path, LLAMA_ORDER) == usual
    template.write_text(CHAT_TEMPLATE.replace("<|", "<"))
    assert reading(tmp_path, LLAMA_ORDER)["chat template"] != usual["chat template"]


@pytest.mark.parametrize("settings", [{"image_mean": [0.4]}, {"do_normalize": False}, {"do_rescale": False}], ids=str)
def test_an_image_processor_with_different_settings_has_a_different_digest(
    tmp_path: Path, settings: dict[str, Any]
) -> None:
    usual = reading(save_vit(tmp_path), VIT_ORDER)
    assert usual.keys() == {"image processor"}
    change(tmp_path / "preprocessor_config.json", **settings)
    assert reading(tmp_path, VIT_ORDER) != usual


def test_a_different_image_size_gives_a_different_digest(tmp_path: Path) -> None:
    order = replace(VIT_ORDER, modules_to_save=("classifier",))
    model = load_model(ModelConfig(path=str(save_dinov2(tmp_path)), device="cpu", offline=True), order)
    assert preprocessing_digests(model, 28) == preprocessing_digests(model, 28) != preprocessing_digests(model, 56)


def told(**digests: str) -> PreprocessingDigests:
    """Record the tokenizer digests of clients, in the order in which they joined."""
    readings = PreprocessingDigests()
    for client, digest in digests.items():
        readings.note(client, {"tokenizer": digest} if digest else {})
    return readings


def test_a_client_that_differs_from_the_majority_is_named() -> None:
    readings = told(ada="1", bob="2", cleo="1", dan="")
    members = ("ada", "bob", "cleo", "dan")
    (warning,) = readings.warnings(members)
    assert warning.startswith("the tokenizer of bob differs from that of ada, cleo: ")
    (to_bob,) = readings.warnings_to("bob", members)
    assert to_bob.startswith("this site's tokenizer differs from that of ada, cleo: ")
    assert not [*readings.warnings_to("cleo", members), *readings.warnings_to("dan", members)]
    assert not [*readings.warnings(("ada", "cleo")), *told(ada="1", bob="1").warnings(members)]


def test_the_second_of_two_differing_sites_is_warned() -> None:
    assert len([*told(ada="1", bob="2").warnings_to("bob", ("ada", "bob"))]) == 1
