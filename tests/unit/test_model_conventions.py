"""What a model or an adapter needs besides its weights, and the standard forms of text data, against known values."""

import io
import json
import shutil
import tomllib
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import sentencepiece
import torch
import transformers
from peft import LoraConfig, get_peft_model
from structlog.testing import capture_logs
from task_cases import CASES, save_t5, save_whisper
from tiny_models import LLAMA_ORDER, random_adapter, remainder_above, tiny_llama

from raflora.cli.main import main
from raflora.cli.results.loading import _language_lines
from raflora.cli.results.origin import Origin
from raflora.common.lora.adapter import slice_adapter
from raflora.common.reports.protection import ProtectionSummary
from raflora.common.tasks import whisper_suppression
from raflora.coordinator.defaults import evaluation_settings
from raflora.coordinator.manifest import WarmStart
from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.agent.personalization import history
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.policy_config import PrivacyPolicy, SitePolicy
from raflora.worker.prediction.tally import TermTally
from raflora.worker.prediction.texts import TextRecords, TextWriter
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions, text_terms
from raflora.worker.trainer.measuring.generation import CutTexts, DecodingOptions, generate, write_texts
from raflora.worker.trainer.model.adapter import add_reference, load_model, write_adapter
from raflora.worker.trainer.model.frozen_head import head_frozen
from raflora.worker.trainer.model.precision import _needs_float32_range, overflows
from raflora.worker.trainer.tasks.registry import task_named
from raflora.worker.trainer_protocol import Load

pytestmark = [pytest.mark.torch, pytest.mark.search]
QUIET: Any = {"batch": 4, "report": lambda *_: None}
SIZES: Any = {
    f"{side}_{name}": size
    for side in ("encoder", "decoder")
    for name, size in (("layers", 1), ("attention_heads", 2), ("ffn_dim", 16))
} | {"d_model": 16}


def loaded(task: str, folder: Path, labels: tuple[str, ...] = (), **settings: Any) -> Any:
    order = replace(CASES[task].order(task), labels=labels)
    return load_model(ModelConfig(path=str(folder), device="cpu", **settings), order)


def prepared(model: Any, *records: Any, **settings: Any) -> tuple[Any, list[Any]]:
    """Read the records as a site does that names no column."""
    rows = [Row(f"line {number}", Path(), record) for number, record in enumerate(records, start=1)]
    config = detect_columns(model.task.name, model.labels, rows).applied_to(DataConfig(**settings))
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    return preparation, list(preparation.examples(rows, is_training=True).examples)


def save_translator(kind: str, folder: Path) -> Any:
    """Save a tiny model with the real tokenizer class of its family, and return the tokenizer."""
    folder.mkdir()
    pieces = ["<s>", "<pad>", "</s>", "<unk>", "\u2581", *"abcdefghijklmnopqrstuvwxyz"]
    if kind == "Nllb":
        vocabulary = {p: n for n, p in enumerate(pieces)}
        codes = ["eng_Latn", "deu_Latn", "fra_Latn"]
        tokenizer: Any = transformers.NllbTokenizer(vocab=vocabulary, merges=[], additional_special_tokens=codes)
    elif kind.startswith("MBart"):
        tokenizer = getattr(transformers, f"{kind}Tokenizer")(vocab=[(piece, 0.0) for piece in pieces])
    else:
        spm = str(folder / "given")
        vocab = folder / "given.json"
        content = io.BytesIO()
        sentencepiece.SentencePieceTrainer.train(
            sentence_iterator=iter(pieces[5:]), model_writer=content, model_type="char", vocab_size=30, minloglevel=2
        )
        Path(spm).write_bytes(content.getvalue())
        vocab.write_text(json.dumps({p: n for n, p in enumerate([*pieces, ">>fra<<", ">>spa<<"])}))
        files = (str(vocab), spm) if kind == "M2M100" else (spm, spm, str(vocab))
        tokenizer = getattr(transformers, f"{kind}Tokenizer")(*files)
    tokenizer.save_pretrained(folder)
    family = {"Nllb": "M2M100", "MBart50": "MBart"}.get(kind, kind)
    ids = {"vocab_size": 200, "pad_token_id": 1, "eos_token_id": 2, "decoder_start_token_id": 2}
    torch.manual_seed(0)
    config = getattr(transformers, f"{family}Config")(**SIZES, **ids)
    transformers.AutoModelForSeq2SeqLM.from_config(config).save_pretrained(folder)
    return tokenizer


@pytest.mark.filterwarnings("ignore:Recommended")
@pytest.mark.parametrize(
    ("kind", "languages", "source_token", "target_token", "start"),
    [
        ("Nllb", ("deu_Latn", "fra_Latn"), "deu_Latn", "fra_Latn", ["</s>", "fra_Latn"]),
        ("MBart50", ("de_DE", "fr_XX"), "de_DE", "fr_XX", ["</s>", "fr_XX"]),
        ("MBart", ("de_DE", "fr_XX"), "de_DE", "fr_XX", ["fr_XX"]),
        ("M2M100", ("de", "fr"), "__de__", "__fr__", ["</s>", "__fr__"]),
        ("Marian", ("deu", "fra"), ">>fra<<", "</s>", ["</s>"]),
    ],
)
def test_a_multilingual_model_gets_its_language_tokens(
    tmp_path: Path, capsys: Any, *, kind: str, languages: Any, source_token: str, target_token: str, start: list[str]
) -> None:
    tokenizer = save_translator(kind, tmp_path / "model")
    init = ["init", str(tmp_path / "fed"), "--model", str(tmp_path / "model")]
    assert main(init) == 2
    assert "--source-language CODE" in capsys.readouterr().err
    assert main([*init, "--source-language", languages[0], "--target-language", "xx"]) == 2
    assert "no language code 'xx'" in capsys.readouterr().err
    assert main([*init, "--source-language", languages[0], "--target-language", languages[1]]) == 0
    assert tomllib.loads((tmp_path / "fed/federation.toml").read_text())["model"]["labels"] == list(languages)

    model = loaded("seq2seq", tmp_path / "model", languages)
    texts = {"fr": "oui", "de": "ja"}
    preparation, (example,) = prepared(model, {"id": 1, "translation": texts})
    assert [example] == prepared(model, texts)[1] == prepared(model, {"source": "ja", "target": "oui"})[1]
    assert source_token in tokenizer.convert_ids_to_tokens(example["input_ids"])
    assert target_token in tokenizer.convert_ids_to_tokens(example["labels"])

    given = {"input_ids": torch.tensor([example["input_ids"]]), "max_new_tokens": 3}
    written = model.base.generate(**given, **preparation.collator.generating)[0].tolist()
    assert tokenizer.convert_ids_to_tokens(written[: len(start)]) == start
    origin: Any = SimpleNamespace(task="seq2seq", labels=languages)
    exec("\n".join(_language_lines(origin)), {"tokenizer": tokenizer, "model": model.base})  # noqa: S102
    assert model.base.generate(**given)[0].tolist() == written
    letter = torch.tensor([tokenizer.convert_tokens_to_ids("a")])
    model.base.lm_head.register_forward_hook(lambda _, __, out: out.index_fill(-1, letter, 99.0))
    assert write_texts(model, [example], preparation.collator, 3, **QUIET) == ["aaa"]


@pytest.mark.parametrize(("limit", "terms"), [(2, [0, 0]), (4, [0, 1 / 3])], ids=["cut", "stopped"])
def test_only_a_whole_text_is_scored_and_against_its_whole_target(tmp_path: Path, limit: int, terms: Any) -> None:
    model = loaded("seq2seq", save_t5(tmp_path))
    record = {"prompt": "a a " * 5, "response": "a a " * 5}
    preparation, examples = prepared(model, record, max_length=8)
    tokenizer = preparation.collator.tokenizer
    written = iter([*tokenizer.encode("a a", add_special_tokens=False), tokenizer.eos_token_id][:limit] * 2)
    model.base.lm_head.register_forward_hook(lambda _, __, out: out.index_fill(-1, torch.tensor([next(written)]), 99))
    pace = EvaluationOptions(None, QUIET["report"])
    assert text_terms(model, examples, preparation.collator, limit, pace)[0] == pytest.approx(terms)
    records = TextRecords("seq2seq", DataConfig(max_length=8))
    tally = TermTally(lambda _: {}, records.reference)
    TextWriter(model, records, (), limit).predict([Row("line 1", Path(), record)], 1, tally)
    assert tally.terms[0][0] == pytest.approx(terms)


def test_a_translation_column_without_a_direction_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="--source-language"):
        prepared(loaded("seq2seq", save_t5(tmp_path)), {"translation": {"de": "ja", "en": "yes"}})


@pytest.mark.search
@pytest.mark.parametrize("quantization", ["4bit", "8bit"])
def test_t5_computes_with_quantized_weights(tmp_path: Path, quantization: str) -> None:
    model = loaded("seq2seq", save_t5(tmp_path), quantization=quantization, dtype="float32")
    preparation, examples = prepared(model, {"source": "good film", "target": "film"})
    assert type(model.base.get_output_embeddings()) is torch.nn.Linear
    assert model.task.example_losses(model.live, preparation.collator(examples)).isfinite().all()


@pytest.mark.parametrize("task", ["seq2seq", "speech-to-text"])
def test_the_float16_check_covers_encoder_decoder_models(tmp_path: Path, task: str) -> None:
    model = loaded(task, CASES[task].save(tmp_path))
    assert not overflows(model.live, model.device)
    next(model.base.get_encoder().parameters()).data.fill_(torch.inf)
    assert overflows(model.live, model.device)
    assert _needs_float32_range(tmp_path) == (task == "seq2seq")


@pytest.mark.parametrize("family", ["swin", "swinv2", "beit", "bart", "opt", "modernbert"])
def test_two_passes_below_a_frozen_head_are_equal(family: str) -> None:
    image = {"image_size": 8, "patch_size": 2, "drop_path_rate": 0.5}
    text = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 16}
    swin = {**image, "embed_dim": 8, "depths": [4], "num_heads": [2], "window_size": 2}
    settings: Any = {
        "swin": swin,
        "swinv2": swin,
        "beit": image | text,
        "bart": {**SIZES, "vocab_size": 9, "encoder_layerdrop": 0.5},
        "opt": {**text, "ffn_dim": 16, "vocab_size": 9},
        "modernbert": {**text, "attention_dropout": 0.5, "vocab_size": 9, "pad_token_id": 0},
    }[family]
    torch.manual_seed(0)
    base = transformers.AutoModel.from_config(transformers.AutoConfig.for_model(family, **settings)).train()
    given = torch.randn(16, 3, 8, 8) if "image_size" in settings else torch.randint(3, 9, (16, 5))
    model: Any = SimpleNamespace(live=base, heads={})
    with head_frozen(model):
        assert torch.equal(base(given)[0], base(given)[0])
    assert not torch.equal(base(given)[0], base(given)[0])


def test_whisper_writes_a_character_that_its_checkpoint_forbids_and_cuts_are_counted(tmp_path: Path) -> None:
    slash = transformers.AutoTokenizer.from_pretrained(save_whisper(tmp_path)).convert_tokens_to_ids("/")
    file = tmp_path / "generation_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"suppress_tokens": [slash, 257]}))
    assert whisper_suppression(json.loads(file.read_text())) == {"suppress_tokens": [257]}
    model = loaded("speech-to-text", tmp_path, ("en",))
    model.base.proj_out.register_forward_hook(lambda _, __, out: out.index_fill(-1, torch.tensor([slash]), 99.0))
    preparation = model.task.prepare(tmp_path, model.base, ("en",), DataConfig())
    examples = [preparation.longest_example([1]) | {"reference": text} for text in ("1/2", "120/80")]
    with capture_logs() as logs:
        assert write_texts(model, examples, preparation.collator, 4, **QUIET) == ["////"] * 2
    assert [(one["cut"], one["references_longer"], one["longest_reference"]) for one in logs] == [(2, 1, 6)]
    model.base.proj_out.register_forward_hook(lambda _, __, out: out.index_fill(-1, torch.tensor([256]), 999.0))
    with capture_logs() as logs:
        assert write_texts(model, examples, preparation.collator, 8, **QUIET) == [""] * 2
    assert not logs
    assert evaluation_settings("speech-to-text")["max_new_tokens"] == 444


@pytest.mark.search
def test_a_language_models_cut_prompts_and_answers_are_counted(tmp_path: Path) -> None:
    model = loaded("causal-lm", tiny_llama(tmp_path, longest=8))
    writer = DecodingOptions(transformers.AutoTokenizer.from_pretrained(tmp_path), 2, ())
    with capture_logs() as logs:
        generate(model, [[5] * 7, [5]], writer=writer, references=["a", "a b c d"], **QUIET)
    assert (logs[0]["start_cut_off"], logs[1]["cut"], logs[1]["references_longer"]) == (1, 2, 1)


def turns(*texts: str) -> list[dict[str, str]]:
    return [{"role": ("user", "assistant")[place % 2], "content": text} for place, text in enumerate(texts)]


def test_the_usual_forms_of_a_preference_give_the_same_tokens(tmp_path: Path) -> None:
    model = loaded("dpo", tiny_llama(tmp_path))
    asked = "How many apples has Ada?"
    answers = {"chosen": "Ada has 12 apples", "rejected": "Ada had none"}
    said = {key: [{"role": "assistant", "content": text}] for key, text in answers.items()}
    whole = {key: turns(asked, text) for key, text in answers.items()}
    hh = {key: f"\n\nHuman: {asked}\n\nAssistant: {text}" for key, text in answers.items()}
    sharegpt = {key: {"from": "gpt", "value": text} for key, text in answers.items()}
    expected = prepared(model, {"prompt": asked, **answers}, chat=True)[1]
    for record in (
        hh,
        {"prompt": asked, "prompt_id": "a1", **whole, "messages": whole["chosen"], "score_chosen": 8.0},
        {"system": "", "question": asked, **answers},
        {"instruction": asked, "input": "", **answers},
        {"conversations": [{"from": "human", "value": asked}], **sharegpt},
        {
            "input": {"messages": turns(asked)},
            "preferred_output": said["chosen"],
            "non_preferred_output": said["rejected"],
        },
    ):
        assert prepared(model, record, chat=True)[1] == expected, record
    system = "You count the apples that people have."
    explicit = {"prompt": [{"role": "system", "content": system}, *turns(asked)], **said}
    orca = {"system": system, "question": asked, **answers}
    assert prepared(model, orca, chat=True)[1] == prepared(model, explicit, chat=True)[1] != expected

    spaced = {key: f" {text}" for key, text in answers.items()}
    assert prepared(model, hh)[1] == prepared(model, {"prompt": f"\n\nHuman: {asked}\n\nAssistant:", **spaced})[1]
    split = {"prompt": f"{asked} Ada", "chosen": " has 12 apples", "rejected": " had none"}
    assert (
        prepared(model, {key: asked + text for key, text in spaced.items()}, chat=True)[1] == prepared(model, split)[1]
    )
    with capture_logs() as logs:
        prepared(model, hh, {**hh, "rejected": hh["chosen"]}, {**hh, "rejected": hh["chosen"][:-17]}, chat=True)
    assert [(one["records"], one["of"]) for one in logs if one["log_level"] == "warning"] == [(2, 3)]
    with pytest.raises(DataError, match="same prompt"):
        prepared(model, {"chosen": "Yes it is so", "rejected": "No it is not"})


def test_only_the_completion_of_a_conversational_prompt_is_learnt(tmp_path: Path) -> None:
    model = loaded("causal-lm", tiny_llama(tmp_path))
    chat = turns("Hi", "Hello", "How many?", "12")
    marked = [{**turn, "weight": int(turn is chat[-1])} for turn in chat]
    assert prepared(model, {"prompt": chat[:3], "completion": chat[3:]})[1] == prepared(model, {"messages": marked})[1]


def test_dpos_reference_stays_the_initial_adapter(tmp_path: Path) -> None:
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path)), device="cpu"), replace(LLAMA_ORDER, task="dpo"))
    preparation, examples = prepared(model, {"prompt": "How many?", "chosen": "12 apples", "rejected": "None"})
    initial, later = (random_adapter(model.spec, 4, seed) for seed in (0, 1))

    def margin_of(adapter: Any) -> float:
        write_adapter(model, adapter, scaling=1.0)
        return float(task_named("dpo").objective.losses(model.live, preparation.collator(examples))[1].detach())

    before = margin_of(initial)
    after = margin_of(later)
    add_reference(model, slice_adapter(initial, 2, scaling=2.0), scaling=2.0, remainder=remainder_above(initial, 2))
    assert abs(before) > 1e-3
    assert (margin_of(initial), margin_of(later)) == pytest.approx((0, after - before), abs=1e-4)


def test_an_older_warm_start_keeps_its_manifest_fields() -> None:
    assert list(WarmStart("a", 4, 0.0, False).content) == ["digest", "rank", "energy_lost", "has_head", "added_labels"]


def saved_adapter(tmp_path: Path, *, rows: int = 0) -> Path:
    base = transformers.AutoModelForCausalLM.from_pretrained(tiny_llama(tmp_path / "model"))
    if rows:
        base.resize_token_embeddings(rows, mean_resizing=False)
    get_peft_model(base, LoraConfig(r=2, target_modules=["q_proj"])).save_pretrained(
        str(tmp_path / "sft"), save_embedding_layers=bool(rows)
    )
    return tmp_path / "sft"


@pytest.mark.parametrize(("rows", "message"), [(402, "has 402 tokens instead of 400"), (0, "adds the tokens <turn>")])
def test_added_tokens_are_refused_by_name(tmp_path: Path, capsys: Any, rows: int, message: str) -> None:
    folder = saved_adapter(tmp_path, rows=rows)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    tokenizer.add_tokens([] if rows else ["<turn>"], special_tokens=True)
    tokenizer.save_pretrained(folder)
    assert main(["init", str(tmp_path / "fed"), "--from-adapter", str(folder)]) == 2
    assert message in capsys.readouterr().err
    assert not (tmp_path / "fed").exists()


NO_BUDGET = "--accept=no-budget"
SECURE = ProtectionSummary(True, 4, 5, 2, 8.0, 1e-5)


@pytest.mark.parametrize(
    ("protection", "method", "flags", "fewest", "words"),
    [
        (SECURE, "raflora-factors", [NO_BUDGET], 4, "2 of 5 sites claimed a privacy budget, with epsilon up to 8"),
        (SECURE, "raflora-factors", ["--no-secure-aggregation", NO_BUDGET], 0, "Secure aggregation is turned off"),
        (ProtectionSummary(False, 0, 2, 0), "raflora-factors", [], 3, "Secure aggregation is on"),
        (None, "raflora-factors", [], 3, "does not record"),
        (None, "core", [], 3, "does not record"),
    ],
)
def test_a_warm_start_does_not_weaken_protection_in_silence(
    tmp_path: Path, capsys: Any, *, protection: Any, method: str, flags: list[str], fewest: int, words: str
) -> None:
    folder = saved_adapter(tmp_path)
    origin = Origin("f", "model", "", "causal-lm", (), (), (), "", "", method, 1, 1, 2, 2, "0", protection=protection)
    write_origin(folder, origin)
    if NO_BUDGET in flags:
        assert main(["init", str(tmp_path / "fed"), "--from-adapter", str(folder), *flags[:-1]]) == 1
        assert "trained with epsilon 8" in capsys.readouterr().err
    assert main(["init", str(tmp_path / "fed"), "--from-adapter", str(folder), *flags]) == 0
    settings = tomllib.loads((tmp_path / "fed/federation.toml").read_text())
    assert settings["aggregation"].get("masked", False) == bool(fewest)
    assert (settings["rounds"]["min_clients"], settings["aggregation"].get("min_organisations", 3)) == (
        fewest or 2,
        fewest or 3,
    )
    assert words in capsys.readouterr().out


@pytest.mark.parametrize(("method", "epsilon"), [("core", 8), ("raflora-factors", None)])
def test_an_accepted_finding_drops_only_a_budget_that_cannot_be_kept(tmp_path, capsys, method, epsilon) -> None:
    folder = saved_adapter(tmp_path)
    origin = Origin("f", "model", "", "causal-lm", (), (), (), "", "", method, 1, 1, 2, 2, "0", protection=SECURE)
    write_origin(folder, origin)
    assert main(["init", str(tmp_path / "fed"), "--from-adapter", str(folder), NO_BUDGET]) == 0
    assert tomllib.loads((tmp_path / "fed/federation.toml").read_text())["aggregation"].get("epsilon") == epsilon
    assert ("warning: the weights were trained with epsilon 8" in capsys.readouterr().out) == (epsilon is None)


@pytest.mark.parametrize("trains_core", [True, False])
def test_a_sites_budget_travels_with_its_export(tmp_path, monkeypatch, capsys, trains_core) -> None:
    monkeypatch.chdir(tmp_path)
    folder = shutil.copytree(saved_adapter(tmp_path), Path("a/adapter"))
    origin = Origin("f", "model", "", "causal-lm", (), (), (), "", "", "a copy", 1, 1, 2, 2, "0")
    write_origin(folder, replace(origin, site_adapter="together"))
    Path("a/lock").touch()
    policy = SitePolicy(privacy=PrivacyPolicy(epsilon=3))
    site = WorkerConfig(model=ModelConfig(path="model"), data=DataConfig(train="train.csv"), policy=policy)
    load = Load(site.model_dump_json(), replace(LLAMA_ORDER, trains_core=trains_core))
    history.begin(Path("a"), history.Federation(load, "", "float32", 2))
    assert main(["export", "shared", "--from", "a/adapter"]) == 0
    shutil.rmtree("a")
    assert main(["export", "again", "--from", "shared"]) == 0
    code = main(["init", "fed", "--from-adapter", "again", "--model", "model", "--accept=untested"])
    if trains_core:
        assert tomllib.loads(Path("fed/federation.toml").read_text())["aggregation"].get("epsilon") == 3
    else:
        assert (code, "trained with epsilon 3" in capsys.readouterr().err) == (1, True)


def test_a_warm_start_takes_the_best_round_of_an_export_dir(tmp_path) -> None:
    latest = saved_adapter(tmp_path)
    best = shutil.copytree(latest, tmp_path / "best").rename(latest / "best")
    for number, folder in enumerate((best, latest), start=1):
        write_origin(folder, Origin("f", "model", "", "causal-lm", (), (), (), "", "", "raflora", number, 2, 2, 2, "0"))
    assert main(["init", str(tmp_path / "fed"), "--from-adapter", str(latest)]) == 0
    assert tomllib.loads((tmp_path / "fed/federation.toml").read_text())["adapter"]["initial"] == str(best)


def test_deferred_counts_of_cut_texts_give_one_total():
    cuts = CutTexts(is_deferred=True)
    with capture_logs() as logs:
        cuts.add([True, False], [9], 4)
        cuts.add([True], [2], 4)
        cuts.warn()
        cuts.warn()
    assert [(one["cut"], one["of"], one["references_longer"]) for one in logs] == [(2, 3, 1)]
