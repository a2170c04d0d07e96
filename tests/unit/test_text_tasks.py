"""DPO against trl's own trainer, and the metrics of generated texts against values computed by hand."""

from pathlib import Path
from typing import Any

import pytest
import torch
from datasets import Dataset
from peft import LoraConfig
from tiny_models import LLAMA_ORDER, random_adapter, tiny_llama
from trl.trainer.dpo_config import DPOConfig
from trl.trainer.dpo_trainer import DPOTrainer

from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.device import footprint
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.model.adapter import load_model, write_adapter
from raflora.worker.trainer.tasks.preferences import PreferenceTuning
from raflora.worker.trainer.tasks.seq2seq import Seq2Seq
from raflora.worker.trainer.tasks.speech import SpeechToText

pytestmark = pytest.mark.torch
ASKED = [{"role": "user", "content": "How many?"}]
CHOSEN, REJECTED = ([{"role": "assistant", "content": text}] for text in ("Ada has 12 apples", "None"))


@pytest.mark.parametrize("max_logits_bytes", [0, 1 << 30], ids=["tiles", "whole logits"])
def test_dpo_has_the_loss_of_trls_trainer_for_every_form_of_a_record(
    max_logits_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DPOTrainer, "_send_telemetry", lambda _: None)
    monkeypatch.setattr(footprint, "MAX_LOGITS_BYTES", max_logits_bytes)
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu"), LLAMA_ORDER)
    preparation = PreferenceTuning().prepare(tmp_path, model.base, (), DataConfig(chat=True))
    write_adapter(model, random_adapter(model.spec, 4), scaling=1.0)
    explicit = {"prompt": ASKED, "chosen": CHOSEN, "rejected": REJECTED}
    whole = {"chosen": ASKED + CHOSEN, "rejected": ASKED + REJECTED}
    texts = {name: turns[0]["content"] for name, turns in explicit.items()}
    forms: list[Any] = [explicit, whole, {**whole, "prompt": "How many?"}, texts]
    batch = preparation.collator([preparation.example(Row("line 1", tmp_path, form)) for form in forms])

    settings = DPOConfig(
        str(tmp_path / "out"), use_cpu=True, bf16=False, activation_checkpointing=False, report_to="none"
    )
    lora = LoraConfig(r=4, lora_alpha=4, target_modules=list(LLAMA_ORDER.target_modules))
    theirs: Any = DPOTrainer(
        str(tmp_path), args=settings, train_dataset=Dataset.from_list([explicit]), peft_config=lora
    )
    theirs.model.load_state_dict({k.replace(".one.", ".default."): v for k, v in model.live.state_dict().items()})
    expected = theirs.compute_loss(theirs.model, theirs.data_collator([theirs.train_dataset[0]])).item()

    assert expected != pytest.approx(torch.tensor(2.0).log().item(), abs=1e-3)
    assert PreferenceTuning().example_losses(model.live, batch).tolist() == pytest.approx([expected] * 4, abs=1e-5)
    with pytest.raises(DataError, match="never differ"):
        preparation.examples([Row("line 1", tmp_path, {**texts, "rejected": texts["chosen"]})], is_training=True)


def test_rouge_l_counts_the_words_of_any_script() -> None:
    terms = Seq2Seq().compare(["a b c d", "острая боль", "胸痛", "x  y"], ["A c", "боль", "胸痛", "x y"])
    assert terms.ravel().tolist() == pytest.approx([0, 2 / 3, 0, 2 / 3, 1, 1, 1, 1])


def test_the_word_error_rate_is_that_of_the_corpus() -> None:
    task = SpeechToText()
    terms = task.compare(["No chest pain, today.", "Yes", "..."], ["no chest pain today", "", "oh"])
    assert task.text_scores(terms).others["wer"] == pytest.approx(2 / 5)


def test_no_word_of_a_cut_transcript_is_right_and_its_insertions_still_count() -> None:
    terms = SpeechToText().compare(["no pain"] * 3, ["no pain", "no pain", "no pain a a a"], [False, True, True])
    assert terms.tolist() == [[0, 2], [2, 2], [3, 2]]
