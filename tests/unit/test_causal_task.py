"""Causal language modeling with a real tokenizer: label masks, truncation, packing, and rejected input."""

import json
import shutil
from importlib import resources
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from structlog.testing import capture_logs
from tiny_models import EOS, LLAMA_ORDER, save_bpe, tiny_llama
from transformers import AutoModelForCausalLM, AutoTokenizer, EvalPrediction, GPT2Config, GPT2LMHeadModel

from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.tasks.language.causal import CausalLanguageModel, LanguagePreparation
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = pytest.mark.torch

CHAT = [
    {"role": "system", "content": "Add."},
    {"role": "user", "content": "2 + 3?"},
    {"role": "assistant", "content": "It is 5."},
    {"role": "user", "content": "And 4 + 4?"},
    {"role": "assistant", "content": "It is 8."},
]


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny_llama(tmp_path_factory.mktemp("llama"))


@pytest.fixture(scope="module")
def base(llama: Path) -> Any:
    return AutoModelForCausalLM.from_pretrained(llama)


@pytest.fixture
def folder(llama: Path, tmp_path: Path) -> Path:
    """A copy of the model folder that a test may modify."""
    return Path(shutil.copytree(llama, tmp_path / "llama"))


def prepared(folder: Path, base: Any, **settings: Any) -> LanguagePreparation:
    preparation = CausalLanguageModel().prepare(folder, base, (), DataConfig(train="train.jsonl", **settings))
    assert isinstance(preparation, LanguagePreparation)
    return preparation


def row(**values: Any) -> Row:
    return Row("train.jsonl, line 7", Path(), values)


def texts(preparation: LanguagePreparation, record: Row) -> tuple[str, str]:
    """Return the decoded example and its decoded labels."""
    example = preparation.example(record)
    learnt = [label for label in example["labels"] if label != -100]
    pairs = zip(example["input_ids"], example["labels"], strict=True)
    assert all(label in (-100, token) for token, label in pairs)
    return preparation.tokenizer.decode(example["input_ids"]), preparation.tokenizer.decode(learnt)


def use_template(folder: Path, template: str) -> None:
    (folder / "chat_template.jinja").write_text(template)


# ---------------------------------------------------------------- label masks


def test_an_instruction_is_trained_on_its_answer_and_eos_token(llama: Path, base: Any) -> None:
    preparation = prepared(llama, base, prompt_template="Q: {prompt}\nA: ")
    assert texts(preparation, row(prompt="2 + 3?", response="5")) == (f"Q: 2 + 3?\nA: 5{EOS}", f"5{EOS}")


def test_the_prompt_is_tokenized_as_it_will_be_in_generation(llama: Path, base: Any) -> None:
    preparation = prepared(llama, base)
    record = row(prompt="Ada has 3 app", response="les.")
    together = preparation.tokenizer("Ada has 3 apples.")["input_ids"]
    prompt = list(preparation.prompt(record))
    assert list(preparation.example(record)["input_ids"][: len(prompt)]) == prompt != together[: len(prompt)]


def test_an_eos_token_added_by_the_tokenizer_is_not_duplicated_or_put_before_the_answer(
    llama: Path, folder: Path, base: Any
) -> None:
    settings = json.loads((folder / "tokenizer.json").read_text())
    settings["post_processor"] = {
        "type": "TemplateProcessing",
        "single": [{"Sequence": {"id": "A", "type_id": 0}}, {"SpecialToken": {"id": EOS, "type_id": 0}}],
        "pair": [{"Sequence": {"id": "A", "type_id": 0}}, {"Sequence": {"id": "B", "type_id": 0}}],
        "special_tokens": {EOS: {"id": EOS, "ids": [1], "tokens": [EOS]}},
    }
    (folder / "tokenizer.json").write_text(json.dumps(settings))
    plain = prepared(llama, base)
    eager = prepared(folder, base)
    assert eager.tokenizer("2 + 3?")["input_ids"][-1] == eager.tokenizer.eos_token_id, "the test needs an added EOS"
    question = row(prompt="2 + 3?", response="5")
    assert list(eager.prompt(question)) == list(plain.prompt(question))
    assert list(eager.answer(question, "5")) == list(plain.answer(question, "5"))
    for record in (question, row(text="2 + 3 = 5")):
        assert texts(eager, record) == texts(plain, record)
    said = row(prompt=f"Say {EOS}", response="5")  # an EOS token in the prompt's own text is kept
    assert list(plain.prompt(said))[-1] == plain.tokenizer.eos_token_id


def test_plain_text_is_trained_on_all_tokens_but_the_first(llama: Path, base: Any) -> None:
    preparation = prepared(llama, base)
    example = preparation.example(row(text="Ada has 3 apples."))
    assert example["labels"] == [-100, *example["input_ids"][1:]]
    assert preparation.tokenizer.decode(example["input_ids"]) == f"Ada has 3 apples.{EOS}"


def test_a_conversation_is_trained_on_the_assistant_turns(llama: Path, base: Any) -> None:
    whole, learnt = texts(prepared(llama, base), row(messages=CHAT))
    assert learnt == f"It is 5.{EOS}It is 8.{EOS}"
    assert whole.startswith("<s><|system|>Add.</s><|user|>2 + 3?</s><|assistant|>It is 5.</s><|user|>")


def test_prompt_and_response_in_chat_mode_equal_a_two_turn_conversation(llama: Path, base: Any) -> None:
    as_turns = prepared(llama, base, chat=True).example(row(prompt="2 + 3?", response="5"))
    messages = [{"role": "user", "content": "2 + 3?"}, {"role": "assistant", "content": "5"}]
    assert as_turns == prepared(llama, base).example(row(messages=messages))


def test_generation_markers_in_the_template_take_precedence(folder: Path, base: Any) -> None:
    use_template(
        folder,
        "{% for m in messages %}<|{{ m.role }}|>{% if m.role == 'assistant' %}"
        "{%- generation -%}{{ m.content }}{{ eos_token }}{%- endgeneration -%}"
        "{% else %}{{ m.content }}{% endif %}{% endfor %}",
    )
    assert texts(prepared(folder, base), row(messages=CHAT))[1] == f"It is 5.{EOS}It is 8.{EOS}"


def test_an_eos_token_is_appended_if_the_template_has_none(folder: Path, base: Any) -> None:
    use_template(folder, "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}")
    whole, learnt = texts(prepared(folder, base), row(messages=CHAT[1:3]))
    assert whole == f"user: 2 + 3?\nassistant: It is 5.{EOS}"
    assert learnt == f"assistant: It is 5.{EOS}"  # this template has no generation prompt


def test_a_template_gets_a_fixed_date(folder: Path, base: Any) -> None:
    use_template(
        folder,
        "{{ strftime_now('%d %b %Y') }} {{ date_string }}|"
        "{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}",
    )
    whole, _ = texts(prepared(folder, base), row(messages=CHAT[1:3]))
    assert whole.startswith("26 Jul 2024 26 Jul 2024|")


def known_template(name: str) -> str:
    return (resources.files("trl") / "chat_templates" / f"{name}.jinja").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("name", "specials", "turn"),
    [
        ("qwen2_5", ["<|im_start|>", "<|im_end|>"], "It is {}.<|im_end|>"),
        ("qwen3", ["<|im_start|>", "<|im_end|>"], "<think>\n\n</think>\n\nIt is {}.<|im_end|>"),
        ("llama3_2", ["<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"], "It is {}.<|eot_id|>"),
        ("gemma3", ["<start_of_turn>", "<end_of_turn>"], "It is {}.<end_of_turn>"),
    ],
)
def test_templates_of_well_known_models(folder: Path, base: Any, name: str, specials: list[str], turn: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_special_tokens({"additional_special_tokens": specials})
    tokenizer.chat_template = known_template(name)
    tokenizer.save_pretrained(folder)
    preparation = prepared(folder, base)
    assert texts(preparation, row(messages=CHAT[1:3]))[1] == turn.format(5)
    examples = preparation.examples_of(row(messages=CHAT[1:]))
    learnt = [text for example in examples for text, is_trained in preparation.shown(example) if is_trained]
    assert learnt == [turn.format(5), turn.format(8)]


def test_an_answer_follows_its_prompt_even_if_the_template_changes_its_first_token(folder: Path, base: Any) -> None:
    use_template(folder, "{{ messages | length }}:{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}")
    assert texts(prepared(folder, base), row(messages=CHAT[1:3])) == (f"1:2 + 3?{EOS}It is 5.{EOS}", f"It is 5.{EOS}")


def test_a_template_error_is_reported_with_its_location(folder: Path, base: Any) -> None:
    use_template(folder, "{{ raise_exception('Roles must alternate') }}")
    with pytest.raises(DataError, match="line 7: the chat template refuses these messages: Roles must alternate"):
        prepared(folder, base).example(row(messages=CHAT))


@pytest.mark.parametrize("turns", [CHAT, [{"from": "human", "value": "2 + 3?"}, {"from": "gpt", "value": "5"}]])
def test_messages_without_a_chat_template_are_rejected_with_advice(turns: Any, tmp_path: Path, base: Any) -> None:
    save_bpe(tmp_path, chat_template=False)
    with pytest.raises(ModelError, match=r"no chat template.*operator.*chat variant.*chat_template\.jinja.*--model"):
        prepared(tmp_path, base).example(row(messages=turns))
    assert texts(prepared(tmp_path, base), row(prompt="2 + 3?", response="5"))[1] == f"5{EOS}"


# ---------------------------------------------------------------- evaluation prompts


def test_prompt_and_answer_of_an_evaluation_are_those_of_the_training(llama: Path, base: Any) -> None:
    for preparation, record in [
        (prepared(llama, base), row(prompt="2 + 3?", response="It is 8.")),
        (prepared(llama, base, chat=True), row(prompt="2 + 3?", response="It is 8.")),
        (prepared(llama, base), row(messages=CHAT)),
    ]:
        answer = preparation.answer(record, "It is 8.")
        end = preparation.tokenizer.eos_token_id
        assert [*preparation.prompt(record), *answer, end] == list(preparation.example(record)["input_ids"])
        assert preparation.response(record) == "It is 8."


def test_plain_text_has_no_prompt(llama: Path, base: Any) -> None:
    with pytest.raises(DataError, match="plain text has no prompt"):
        prepared(llama, base).prompt(row(text="Ada"))


# ---------------------------------------------------------------- truncation


def loaded(folder: Path, tmp_path: Path, base: Any, rows: list[Any], **settings: Any) -> Any:
    for name, part in (("train", rows), ("test", rows[:1])):
        (tmp_path / f"{name}.jsonl").write_text("".join(json.dumps(each) + "\n" for each in part))
    config = DataConfig(train=str(tmp_path / "train.jsonl"), test=str(tmp_path / "test.jsonl"), **settings)
    return load_data(config, CausalLanguageModel().prepare(folder, base, (), config), seed=1, offline=True)


SHORT = {"prompt": "2 + 3?", "response": "5"}
LONG = {"prompt": "Ada " * 20, "response": "5"}
CUT = {"prompt": "2 + 3?", "response": "Ada " * 20}


def test_an_example_that_would_lose_its_whole_answer_is_skipped_with_a_warning(
    llama: Path, tmp_path: Path, base: Any
) -> None:
    with capture_logs() as logs:
        data = loaded(llama, tmp_path, base, [SHORT, LONG, CUT, SHORT], max_length=16)
    assert data.num_examples == len(data.train) == 3
    assert [len(example["input_ids"]) for example in data.train][1] == 16
    told = next(line for line in logs if line["event"] == "examples longer than data.max_length")
    assert (told["left_out"], told["end_cut_off"], told["of"], told["max_length"]) == (1, 1, 4, 16)


def test_data_in_which_no_example_fits_is_rejected(llama: Path, tmp_path: Path, base: Any) -> None:
    with pytest.raises(DataError, match=r"line 1 and all 1 after it: every example is longer than data\.max_"):
        loaded(llama, tmp_path, base, [LONG, LONG], max_length=16)


def test_a_single_example_that_does_not_fit_is_refused(llama: Path, base: Any) -> None:
    with pytest.raises(DataError, match=r"line 7: the answer begins after token 16.*data\.max_length"):
        prepared(llama, base, max_length=16).example(row(**LONG))


def test_no_example_exceeds_the_context_length_of_the_model(tmp_path: Path) -> None:
    folder = tiny_llama(tmp_path / "short", longest=16)
    base = AutoModelForCausalLM.from_pretrained(folder)
    assert len(prepared(folder, base, max_length=4096).example(row(**CUT))["input_ids"]) == 16


def test_a_mistyped_context_column_is_reported(llama: Path, tmp_path: Path, base: Any) -> None:
    with pytest.raises(DataError, match=r"column 'inptu' does not exist"):
        loaded(llama, tmp_path, base, [SHORT], context_column="inptu")


def test_an_empty_file_says_what_to_do(llama: Path, tmp_path: Path, base: Any) -> None:
    with pytest.raises(DataError, match=r"train\.jsonl: holds no records, .*add records"):
        loaded(llama, tmp_path, base, [])


# ---------------------------------------------------------------- packing


def test_packing_puts_several_records_into_one_example_and_counts_the_records(
    llama: Path, tmp_path: Path, base: Any
) -> None:
    data = loaded(llama, tmp_path, base, [SHORT] * 10, max_length=32, packing=True)
    assert data.num_examples == 10
    assert len(data.train) < 5
    assert sum(sum(example["seq_lengths"]) for example in data.train) == sum(
        len(example["input_ids"]) for example in data.train
    )
    assert len(data.test) == 1
    assert "seq_lengths" not in data.test[0]


def test_a_packed_batch_has_the_same_loss_as_its_separate_examples(llama: Path, tmp_path: Path, base: Any) -> None:
    rows = [{"prompt": f"{n} + {n}?", "response": "Ada " * n} for n in range(1, 9)]
    packing = prepared(llama, base, packing=True, max_length=64)
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(each) + "\n" for each in rows))
    records = [Row(f"line {n}", tmp_path, each) for n, each in enumerate(rows)]
    packed = packing.examples(records, is_training=True).examples
    alone = packing.examples(records, is_training=False).examples
    assert len(packed) < len(alone)

    def losses(examples: Any) -> tuple[float, int]:
        batch = packing.collator(list(examples))
        with torch.no_grad():
            # With a cache, transformers ignores the position IDs for masking. Training uses no cache.
            logits = base(**{k: v for k, v in batch.items() if k != "labels"}, use_cache=False).logits
        found = torch.nn.functional.cross_entropy(
            logits[:, :-1].flatten(0, 1), batch["labels"][:, 1:].flatten(), reduction="sum"
        )
        return float(found), int(batch["labels"][:, 1:].ne(-100).sum())

    (packed_loss, packed_tokens) = losses(packed)
    (loss, tokens) = losses(alone)
    assert packed_tokens == tokens
    assert packed_loss == pytest.approx(loss, rel=1e-5)


def test_a_model_in_which_packed_examples_attend_to_each_other_is_rejected(
    llama: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = AutoModelForCausalLM.from_pretrained(llama)
    own = model.forward

    def blind(*args: Any, position_ids: Any = None, **rest: Any) -> Any:
        return own(*args, **rest)

    monkeypatch.setattr(model, "forward", blind)
    with pytest.raises(ModelError, match=r"packed examples would attend to each other.*data\.packing = false"):
        prepared(llama, model, packing=True)
    prepared(llama, model)


# ---------------------------------------------------------------- models


def test_a_model_whose_head_does_more_than_scaling_is_refused(llama: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = AutoModelForCausalLM.from_pretrained(llama)
    own = model.forward

    def louder(*args: Any, labels: Any = None, **rest: Any) -> Any:
        found = own(*args, labels=labels, **rest)
        found.loss = None if found.loss is None else found.loss * 1.01
        return found

    monkeypatch.setattr(model, "forward", louder)
    with pytest.raises(
        ModelError, match=r"LlamaForCausalLM: the loss on a test input is .* from the model itself, but"
    ):
        prepared(llama, model)


def test_lora_on_the_head_is_refused(folder: Path) -> None:
    order = ModelOrder(**{**vars(LLAMA_ORDER), "target_modules": ("lm_head",)})
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), order)
    with pytest.raises(ModelError, match=r"lm_head.*modules_to_save"):
        prepared(folder, model.base)


def test_checking_a_model_leaves_it_unchanged(llama: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(llama).train()
    model.lm_head.eval()
    prepared(llama, model, packing=True)
    assert model.training
    assert model.model.layers[0].training
    assert not model.lm_head.training
    assert "forward" not in vars(model)


def test_a_model_of_another_family_is_accepted_with_packing(tmp_path: Path) -> None:
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=400, n_positions=64, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=1)
    GPT2LMHeadModel(config).save_pretrained(tmp_path)
    save_bpe(tmp_path, pad_token=False)
    preparation = prepared(tmp_path, AutoModelForCausalLM.from_pretrained(tmp_path), packing=True)
    assert preparation.tokenizer.pad_token == EOS


def test_a_tokenizer_of_another_model_is_refused(folder: Path, base: Any) -> None:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens([f"<extra{n}>" for n in range(100)])
    tokenizer.save_pretrained(folder)
    with pytest.raises(ModelError, match=r"line 7: the tokenizer gives token 4\d\d, but the model knows only 400"):
        prepared(folder, base).example(row(text="a <extra99>"))


def test_a_tokenizer_without_an_end_of_sequence_is_refused(folder: Path, base: Any) -> None:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.eos_token = None
    tokenizer.save_pretrained(folder)
    with pytest.raises(ModelError, match=r"no end-of-sequence token.*tokenizer_config\.json"):
        prepared(folder, base)


def test_the_mean_loss_weighs_tokens_and_not_examples() -> None:
    sums = np.array([[2.0, 1.0], [6.0, 3.0]])  # per example: summed loss, correct tokens
    found = CausalLanguageModel().metrics(EvalPrediction(sums, np.array([1, 4])))
    assert found == {"loss": 8.0 / 5, "token_accuracy": 4.0 / 5, "whole_answers": 0.5}


def test_the_task_is_known_by_its_name() -> None:
    assert isinstance(task_named("causal-lm"), CausalLanguageModel)
