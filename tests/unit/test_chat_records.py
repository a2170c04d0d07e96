"""What a chat record holds reaches the model or is counted, and its examples remain one record."""

import json
from collections.abc import Sequence
from dataclasses import replace
from math import hypot
from pathlib import Path
from typing import Any

import pytest
import torch
from chat_families import ASK, ASK_AGAIN, CALLS, FAMILIES, KINDS, RESULTS, RULE, TELL, TELL_AGAIN, TOOLS, call, turn
from safetensors.torch import load_file, save_file
from tiny_models import LLAMA_ORDER, PLAN, tiny_llama
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from torch.optim.optimizer import register_optimizer_step_pre_hook
from transformers import PreTrainedTokenizerFast

from raflora.common.errors import ConfigError
from raflora.common.privacy.queries import Query, SumRequest
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.loading import load_data
from raflora.worker.data.records.conversations import Instruction, format_of, read_record
from raflora.worker.data.site.record_keys import keyed_rows
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.dp.sums import Summed, clipped_sum
from raflora.worker.trainer.dp.training import training_for
from raflora.worker.trainer.measuring.data_preview import preview_site
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions, TestData, evaluate_by, outcomes_by
from raflora.worker.trainer.measuring.leakage import measure_leakage
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.tasks.language.tokens import Tokens
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import LOSS, EvaluationPlan, Privacy

pytestmark = pytest.mark.torch

PAIR = {"prompt": "GIVEN_second", "response": "SAID_second"}
ALPACA = {**PAIR, "system": "GIVEN_rule", "history": [["GIVEN_first", "SAID_first"]]}
CALLING = turn("assistant", None, tool_calls=CALLS)


def rows_of(*records: dict[str, Any]) -> list[Row]:
    return [Row(f"line {number}", Path(), record) for number, record in enumerate(records, start=1)]


def read(record: dict[str, Any], **settings: Any) -> Any:
    config = DataConfig(**settings)
    (row,) = rows_of(record)
    return read_record(row, config, format_of(row, config))


class Site:
    """A tiny model with a family's chat template."""

    def __init__(self, folder: Path, family: str, task: str = "causal-lm", **settings: Any) -> None:
        self.tokenizer = FAMILIES[family].tokenizer()
        self.tokenizer.save_pretrained(tiny_llama(folder, layers=1, longest=4096))
        self.model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), LLAMA_ORDER)
        self.config = DataConfig(**{"train": str(folder / "a.jsonl"), "max_length": 4096, "chat": True, **settings})
        self.preparation = task_named(task).prepare(folder, self.model.base, (), self.config)

    def write(self, records: Sequence[dict[str, Any]]) -> None:
        Path(self.config.train).write_text("".join(json.dumps(record) + "\n" for record in records))

    def texts(self, *records: dict[str, Any]) -> tuple[str, str, str]:
        """Return the text of the last example, the trained text of all, and the notes."""
        found = self.preparation.examples(rows_of(*records), is_training=True)
        labels = [token for one in found.examples for token in one.get("token_labels") or one["labels"] if token >= 0]
        decode = self.tokenizer.decode
        return decode(found.examples[-1]["input_ids"]), decode(labels), "\n".join(found.notes)


# ---------------------------------------------------------------- reading


@pytest.mark.parametrize("history", [ALPACA["history"], str(ALPACA["history"]), [ASK, TELL]])
def test_alpaca_s_system_and_history_are_earlier_turns(history: Any) -> None:
    assert read(ALPACA | {"history": history}, chat=True) == read(KINDS["Two answers, system prompt"])


def test_without_a_chat_template_system_and_history_precede_the_prompt() -> None:
    found = read(ALPACA, prompt_template="Q: {prompt} A: ")
    assert found == Instruction("GIVEN_rule\n\nQ: GIVEN_first A: SAID_first\n\nQ: GIVEN_second A: ", "SAID_second")


def test_a_side_column_that_the_settings_name_keeps_its_meaning() -> None:
    assert read(ALPACA, ignore_columns=("system", "history")) == read(PAIR)
    assert read(PAIR | {"system": "renal"}, context_column="system").prompt == "GIVEN_second\n\nrenal"


def test_side_columns_do_not_move_a_record_to_the_other_split() -> None:
    one, other = keyed_rows(Table("causal-lm", (), rows_of(ALPACA, PAIR), DataConfig()))
    assert one.content(with_answers=True) == other.content(with_answers=True) != b""


def test_joining_reads_a_chat_history_but_asks_about_a_medical_one() -> None:
    assert detect_columns("causal-lm", (), rows_of(PAIR, ALPACA | {"tools": TOOLS})).unread == ()
    with pytest.raises(ConfigError, match="column 'history' holds text that the model would not see"):
        detect_columns("causal-lm", (), rows_of(PAIR | {"history": "asthma since childhood"}))


def test_a_system_column_adds_to_another_system_message() -> None:
    found = read({"messages": [RULE, ASK, TELL], "system": "Be brief."})
    assert [message.content for message in found.messages[:2]] == ["Be brief.", "GIVEN_rule"]


@pytest.mark.parametrize(("result", "text"), [({"in": "Łódź"}, '{"in": "Łódź"}'), ([], "[]"), (0, "0"), (True, "true")])
def test_a_tool_result_that_is_no_text_is_written_as_json(result: Any, text: str) -> None:
    assert read({"messages": [ASK, CALLING, turn("tool", result), TELL]}).messages[2].content == text


@pytest.mark.parametrize(
    "calling",
    [
        {"from": "function_call", "value": json.dumps(CALLS[0]["function"])},
        turn("assistant", None, tool_calls=[{"name": "labs", "args": {"about": "SAID_fever"}}]),
        turn("assistant", None, tool_calls=json.dumps(CALLS[0])),
    ],
)
def test_tool_calls_of_other_formats_are_trained_alike(tmp_path: Path, calling: dict[str, Any]) -> None:
    trained = Site(tmp_path, "Llama 3.1").texts({"messages": [ASK, calling]})[1]
    assert trained == '{"name": "labs", "parameters": {"about": "SAID_fever"}}<|eot_id|>'


def test_a_tool_call_that_is_no_object_is_refused() -> None:
    with pytest.raises(DataError, match="message 2: a tool call is 'labs'"):
        read({"messages": [ASK, turn("assistant", None, tool_calls="labs")]})


# ---------------------------------------------------------------- rendering


def test_tools_and_template_variables_beside_a_prompt_reach_the_template(tmp_path: Path) -> None:
    record = {"prompt": [ASK], "response": [TELL], "tools": TOOLS, "chat_template_kwargs": {"enable_thinking": False}}
    whole, trained, notes = Site(tmp_path, "Qwen3").texts(record)
    assert "GIVEN_drugs" in whole
    assert (trained, notes) == ("SAID_first<|im_end|>", "")


def test_reasoning_is_counted_as_dropped_if_the_record_turns_thinking_off(tmp_path: Path) -> None:
    record = KINDS["Reasoning field"] | {"chat_template_kwargs": {"enable_thinking": False}}
    _, trained, notes = Site(tmp_path, "Qwen3").texts(record)
    assert trained == "SAID_first<|im_end|>SAID_second<|im_end|>"
    assert "drops reasoning" in notes


@pytest.mark.parametrize(
    "more",
    [
        "{{ '<|im_start|>assistant\n' }}",  # even after a finished conversation
        "{{ 'Be brief.<|im_start|>assistant\n' if add_generation_prompt }}",
    ],
)
def test_text_that_a_template_adds_around_the_last_turn_is_not_trained(tmp_path: Path, more: str) -> None:
    tokenizer = FAMILIES["Qwen2.5"].tokenizer()
    tokenizer.chat_template = (
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>{% endfor %}" + more
    )
    ids, labels = Tokens(tokenizer, tmp_path).of_record(read(KINDS["One answer"]), "line 1")
    assert tokenizer.decode(ids).count("assistant") == 1
    assert tokenizer.decode([token for token in labels if token >= 0]) == "SAID_first<|im_end|>"


def test_separated_calls_keep_their_own_results(tmp_path: Path) -> None:
    calling = CALLING | {"content": "SAID_wait", "thinking": "SAID_why"}
    whole, trained, _ = Site(tmp_path, "gpt-oss").texts({"messages": [ASK, calling, *RESULTS[::-1], TELL]})
    words = ["SAID_fever", "GIVEN_level", "SAID_dose", "GIVEN_amount"]
    assert sorted(words, key=whole.index) == words
    assert "SAID_why\n\nSAID_wait" in trained


@pytest.mark.parametrize(
    ("record", "note"),
    [
        (KINDS["Text beside a call"], "the chat template drops text beside a tool call"),
        (KINDS["Reasoning field"], "the chat template drops reasoning"),
        (KINDS["Greeting"], "the greeting is context"),
        ({"messages": [ASK, TELL, ASK_AGAIN]}, "messages after the last trained answer"),
        ({"messages": [ASK | {"name": "Ada"}, TELL]}, "the chat template drops a user's name"),
        ({"messages": [ASK, turn("assistant", "a<|eot_id|>b")]}, "a message spells out a stop token"),
        ({"messages": [ASK, TELL], "history": "asthma"}, "column 'history' is not read"),
    ],
)
def test_every_record_is_checked_and_counted(tmp_path: Path, record: dict[str, Any], note: str) -> None:
    notes = Site(tmp_path, "Llama 3.1").texts(KINDS["Tool call"], record, record)[2]
    assert notes.startswith(f"2 of 3 training records: {note}")
    assert notes.endswith("(first: line 2)")


@pytest.mark.parametrize(("opening", "answer"), [("", ["▁b", "</s>"]), (" ", ["b", "</s>"])])
def test_sentencepiece_adds_no_space_before_an_answer(tmp_path: Path, opening: str, answer: list[str]) -> None:
    inner = Tokenizer(models.BPE({piece: n for n, piece in enumerate([*"▁ab:\n", "▁b"])}, [("▁", "b")]))
    inner.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    inner.decoder = decoders.Metaspace(prepend_scheme="first")
    fast: Any = PreTrainedTokenizerFast
    tokenizer = fast(tokenizer_object=inner, eos_token="</s>")  # noqa: S106
    tokenizer.chat_template = (
        "{% for m in messages %}: {{ m.content }}</s>{% endfor %}{{ ':" + opening + "' if add_generation_prompt }}"
    )
    record = read({"messages": [turn("user", "a"), turn("assistant", "b")] * 2})
    examples = Tokens(tokenizer, tmp_path).tokenize(record, "line 1").examples
    assert tokenizer.decode(examples[-1][0]) == ": a</s>: b</s>" * 2
    assert tokenizer.convert_ids_to_tokens([one for _, labels in examples for one in labels if one >= 0]) == answer * 2


@pytest.mark.parametrize(
    ("family", "end", "advice"), [("Qwen2.5", "<|endoftext|>", "answers end with"), ("LFM2", "<|im_end|>", "lm_head")]
)
def test_a_stop_token_that_was_never_learned_is_replaced_if_there_is_another(
    tmp_path: Path, family: str, end: str, advice: str
) -> None:
    site = Site(tmp_path, family)
    weights = {name: values.clone() for name, values in load_file(tmp_path / "model.safetensors").items()}
    head = weights["lm_head.weight"]
    head[site.tokenizer.convert_tokens_to_ids("<|im_end|>")] = head[-1] + 1e-4 * torch.randn(head.shape[1])
    (tmp_path / "model.safetensors").unlink()
    save_file(weights, tmp_path / "model.safetensors")
    whole, trained, notes = site.texts(ALPACA)
    assert trained == f"SAID_first{end}SAID_second{end}"
    assert "SAID_first<|im_end|>" in whole, "at inference, the template writes the earlier answers"
    assert "never learned the stop token <|im_end|>" in notes
    assert advice in notes


# ---------------------------------------------------------------- preference pairs


@pytest.mark.parametrize(
    "asked",
    [
        {"prompt": [RULE, ASK, TELL, ASK_AGAIN], "tools": TOOLS, "history": None},
        {"prompt": {"messages": [RULE, ASK, TELL, ASK_AGAIN], "tools": TOOLS}},
        ALPACA | {"tools": TOOLS},
    ],
)
def test_a_pair_compares_its_last_answers_behind_the_whole_context(tmp_path: Path, asked: dict[str, Any]) -> None:
    whole, trained, notes = Site(tmp_path, "Qwen3.5", "dpo").texts(asked | {"chosen": "yes", "rejected": "no"})
    assert [whole.count(word) for word in ("GIVEN_drugs", "GIVEN_rule", "SAID_first")] == [2, 2, 2]
    assert (trained, notes) == ("yes<|im_end|>no<|im_end|>", "")


def test_a_pair_may_differ_only_in_its_second_call(tmp_path: Path) -> None:
    other = CALLING | {"tool_calls": [CALLS[0], call("drugs", "SAID_price")]}
    trained = Site(tmp_path, "gpt-oss", "dpo").texts({"prompt": [ASK], "chosen": [CALLING], "rejected": [other]})[1]
    assert trained.index("SAID_dose") < trained.index("SAID_price")


def test_what_a_pair_loses_is_counted(tmp_path: Path) -> None:
    shared = [ASK, TELL | {"thinking": "why"}, ASK_AGAIN]
    pair = {"chosen": [*shared, TELL, ASK, TELL], "rejected": [*shared, TELL_AGAIN]}
    notes = Site(tmp_path, "Qwen3", "dpo").texts(pair, pair | {"chosen": pair["rejected"]})[2]
    for note in ("the chat template drops the reasoning", "answers after the first that differs", "the pair is left"):
        assert f"1 of 2 training records: {note}" in notes


# ---------------------------------------------------------------- several examples of one record


def chats(count: int) -> list[dict[str, Any]]:
    return [
        {"id": f"p{n}", "messages": [turn("user", f"case {n}."), TELL, ASK_AGAIN, TELL_AGAIN]} for n in range(count)
    ]


def test_the_split_opt_outs_privacy_units_evaluation_and_leakage_test_follow_the_record(tmp_path: Path) -> None:
    (tmp_path / "out.txt").write_text("p3\n")
    site = Site(tmp_path, "Qwen3", holdout=0.4, group_column="id", opt_out=str(tmp_path / "out.txt"))
    site.write(chats(20))
    data = load_data(site.config, site.preparation, seed=1, offline=True, task="causal-lm", is_independent=True)
    cases = [
        [site.tokenizer.decode(examples[number]["input_ids"]).split("case ")[1].split(".")[0] for number in unit]
        for examples, units in ((data.train, data.train_units), (data.test, data.test_units))
        for unit in units.of(len(examples), per_person=False)
    ]
    assert sorted(cases) == sorted([str(n)] * 2 for n in range(20) if n != 3)
    num_tested = len(data.test_rows)
    assert data.num_examples == 19 - num_tested
    measured = measure_leakage(site.model, data, site.preparation.collator, 4, lambda *_: None)
    assert (len(measured.train), len(measured.test)) == (data.num_examples, num_tested)
    work = site.model, TestData(data, site.preparation, site.config, 1), EvaluationOptions(4, lambda *_: None)
    assert evaluate_by(EvaluationPlan(LOSS), *work)[0] == num_tested
    assert len(outcomes_by(replace(EvaluationPlan(LOSS), max_examples=3), *work).outcomes) == 3


def test_a_conversation_is_clipped_as_one_by_dp_sgd_and_in_a_noised_sum(tmp_path: Path) -> None:
    site = Site(tmp_path, "Qwen3", test=str(tmp_path / "a.jsonl"))
    site.write([{"messages": [ASK, TELL] * 4}])
    data = load_data(site.config, site.preparation, seed=1, offline=True)
    collator = site.preparation.collator
    assert len(data.train) == 4
    norms = []

    def note_norm(optimizer: Any, *_: Any) -> None:
        gradients = [each.grad.flatten() for group in optimizer.param_groups for each in group["params"]]
        norms.append(float(torch.cat(gradients).norm()))

    train = training_for(Privacy(noise=1e-6, clip=1e-3, sampling_rate=1.0, steps=1), data)
    with register_optimizer_step_pre_hook(note_norm):
        train(
            site.model,
            data.train,
            PLAN,
            collator=collator,
            report=lambda *_: None,
            options=TrainingOptions(memory_batch=2),
        )
    assert norms == [pytest.approx(1e-3, rel=2e-3)], "a mean of four clipped gradients would be shorter"
    summed = Summed(data.test, data.test_units.of(4, per_person=False), collator)
    assert hypot(*clipped_sum(site.model, summed, SumRequest(Query.TEST, 1.0), 3, lambda *_: None)) == pytest.approx(1)


def test_a_record_that_loses_a_later_example_counts_as_truncated(tmp_path: Path) -> None:
    found = Site(tmp_path, "Qwen3", max_length=50).preparation.examples(rows_of(*chats(3)), is_training=True)
    assert (found.sources, found.lengths.num_truncated) == ([0, 1, 2], 3)


def test_packed_examples_are_not_taken_for_records_when_they_are_as_many(tmp_path: Path) -> None:
    site = Site(tmp_path, "Qwen3", packing=True, max_length=150, test=str(tmp_path / "a.jsonl"))
    site.write(chats(4))
    data = load_data(site.config, site.preparation, seed=1, offline=True)
    assert len(data.train) == data.num_packed == 4


def test_the_preview_counts_the_notes_and_marks_the_trained_tokens(tmp_path: Path) -> None:
    site = Site(tmp_path, "Gemma, Gemma 2", test=str(tmp_path / "a.jsonl"))
    site.write([{"messages": [turn("system", "long " * 200), ASK, TELL]}])
    config = WorkerConfig(model=ModelConfig(path=str(tmp_path)), data=site.config, state_dir=tmp_path / "state")
    found = preview_site(config, LLAMA_ORDER)
    assert found.notes[0].startswith("1 of 1 training records: system messages become user text")
    assert found.example.endswith(r"GIVEN_first<end_of_turn>\n<start_of_turn>model\n[[SAID_first<end_of_turn>]]")
    assert "more characters" in found.example
