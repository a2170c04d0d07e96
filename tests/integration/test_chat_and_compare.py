"""`raflora chat`, `raflora predict --compare` and a site's page give the answers of stock transformers and PEFT."""

import csv
import io
import json
import re
from pathlib import Path
from string import ascii_letters

import pytest
import torch
from chat_families import FAMILIES
from coordinators import config_of, observing, serving
from peft import PeftModel
from published_models import save_export, save_published
from tiny_models import CHAT_TEMPLATE
from transformers import AutoModelForCausalLM, AutoTokenizer

from raflora.cli.main import main
from raflora.cli.support.formatting import plain_lines
from raflora.common.reports.preprocessing import CHAT, Preprocessing
from raflora.v1 import status_pb2
from raflora.worker.adapter_files.prompting import PromptFormat
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig
from raflora.worker.prediction.chat import TextStream
from raflora.worker.prediction.rendering import prompt_renderer
from raflora.worker.trainer.tasks.language.replies import AnswerReader

pytestmark = pytest.mark.torch
HOSTILE = "=1+1 <script>x</script> [/bold] \x1b[2J"


@pytest.fixture(autouse=True)
def _export(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_export(save_published(Path("base"), "llama"), Path("adapter"))


@pytest.fixture
def chat(monkeypatch, capsys):
    def run(typed: bytes, *options: str, code: int = 0, folder: str = "adapter"):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(typed), "utf-8", newline="\n"))
        capsys.readouterr()
        assert main(["chat", folder, "--max-new-tokens", "6", *options]) == code
        return capsys.readouterr()

    return run


def turns(*texts):
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)]


def stock(name, prompt, reference="four"):
    """Return the greedy answer of "base" or "adapter" to messages or a text, and its loss on the reference."""
    tokenizer = AutoTokenizer.from_pretrained("base")
    model = AutoModelForCausalLM.from_pretrained("base")
    if name == "adapter":
        model = PeftModel.from_pretrained(model, "adapter")
    if isinstance(prompt, list):
        prompt = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, tokenize=False)
    ids, target = tokenizer([prompt, reference + tokenizer.eos_token])["input_ids"]
    answer = model.generate(torch.tensor([ids]), max_new_tokens=6, do_sample=False)[0, len(ids) :]
    loss = model(torch.tensor([ids + target]), labels=torch.tensor([[-100] * len(ids) + target])).loss
    return tokenizer.decode(answer, skip_special_tokens=True), loss.item()


def write_records(records):
    Path("in.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))


def test_a_conversation_keeps_its_history_across_switches(chat):
    typed = b"\xef\xbb\xbfWho? \r\n/base\r/retry\n\n/adapter\nHow\\\nmany?\n/clear\n//etc\n/exit\nunread\n"
    answers = [json.loads(line)["text"] for line in chat(typed, "--format", "json").out.splitlines()]
    assert answers[0] != answers[1]
    assert answers == [
        stock("adapter", turns("Who?"))[0],
        stock("base", turns("Who?"))[0],
        stock("adapter", turns("Who?", answers[1], "How\nmany?"))[0],
        stock("adapter", turns("/etc"))[0],
    ]


def test_a_prompt_template_applies_to_each_message_alone(chat):
    save_export(Path("base"), Path("adapter"), asked=PromptFormat(chat=False, prompt_template="Q: {prompt} A:"))
    printed = chat(b"Who?\nWho?")
    assert printed.out == f"adapter> {plain_lines(stock('adapter', 'Q: Who? A:')[0])}\n" * 2
    assert "cut at 6 tokens" in printed.err
    assert "takes no system message" in chat(b"", "--system", "Hi", code=2).err


def test_template_variables_and_rewrites_apply_as_in_training(chat):
    refusal = "{{ raise_exception('No system role') if messages[0].role == 'system' }}"
    template = refusal + CHAT_TEMPLATE + "{{ 'Think:' if enable_thinking and add_generation_prompt }}"
    Path("base/chat_template.jinja").write_text(template)
    messages = turns("Count.\n\nWho?")
    prompt = AutoTokenizer.from_pretrained("base").apply_chat_template(
        messages, add_generation_prompt=True, tokenize=False, enable_thinking=True
    )
    flags = ("--system", "Count.", "--format", "json", "--chat-template-kwargs")
    answer = json.loads(chat(b"Who?", *flags, '{"enable_thinking": true}').out)["text"]
    assert answer == stock("adapter", prompt)[0] != stock("adapter", messages)[0]
    assert "no variable 'thinking'" in chat(b"", *flags, '{"thinking": true}', code=2).err
    assert "a JSON object" in chat(b"", *flags, "enable_thinking=true", code=2).err


@pytest.mark.parametrize(
    ("family", "written"),
    [
        ("gpt-oss", "<|channel|>final<|message|>Ada"),
        ("Gemma 4 E2B", "<|channel>thought\nWho else?\n<channel|>Ada"),
        ("Cohere 2", "Ada<|END_RESPONSE|>"),
    ],
)
def test_the_history_holds_an_answer_without_its_channels(family, written):
    tokenizer = FAMILIES[family].tokenizer()
    assert AnswerReader(tokenizer)(tokenizer(written)["input_ids"]).text == "Ada"


def test_a_full_context_loses_whole_exchanges_but_not_the_system_message(chat):
    question = "~" * 150
    printed = chat(f"{question}\n{question}\n".encode(), "--system", "Count.", "--format", "json")
    wanted, _ = stock("adapter", [{"role": "system", "content": "Count."}, *turns(question)])
    assert [json.loads(line)["text"] for line in printed.out.splitlines()] == [wanted, wanted]
    assert "lost the first 1 exchange" in printed.err


@pytest.mark.parametrize(
    ("typed", "words"),
    [(b"/bse", "no such command"), (b"/retry", "no message"), (b"caf\xe9", "not valid utf-8"), (b"~" * 300, "room")],
)
def test_bad_piped_input_ends_the_chat(typed, words, chat):
    assert words in chat(typed, code=2).err


def test_a_merged_model_talks_but_has_no_base_model_to_compare_with(chat, capsys):
    assert main(["export", "merged", "--from", "adapter", "--merged", "--model", "base"]) == 0
    printed = chat(b"Who?\n/base", folder="merged", code=2)
    assert printed.out == chat(b"Who?").out
    write_records([{"prompt": "Who?"}])
    assert main(["predict", "merged", "in.jsonl", "--compare"]) == 2
    assert all("without --merged" in text for text in (printed.err, capsys.readouterr().err))


def test_a_character_of_several_tokens_is_streamed_whole():
    tokenizer = AutoTokenizer.from_pretrained("base")
    tokens = tokenizer("好👍é")["input_ids"]
    pieces = []
    stream = TextStream(AnswerReader(tokenizer), pieces.append)
    for count in range(len(tokens)):
        stream.update(tokens[: count + 1])
    assert pieces == ["好", "👍", "é"]


def test_the_comparison_scores_the_last_answer_of_records_that_have_one(capsys):
    asked = turns("Who?", "Ada", "How many?")
    samples = ((question, stock("adapter", turns(question))[0]) for question in ascii_letters)
    echoed = next(pair for pair in samples if re.search("[a-z]", pair[1]))  # a random model writes few words
    conversations = [turns("Who?"), turns("Who?", "Ada", "How many?", "four"), turns(*echoed)]
    write_records({"messages": each} for each in conversations)
    assert main(["predict", "adapter", "in.jsonl", "--compare", "--max-new-tokens", "6", "--format", "json"]) == 0
    report = json.loads(capsys.readouterr().out)
    unanswered, answered, echo = report["answers"]
    for name in ("base", "adapter"):
        text, loss = stock(name, asked)
        assert (answered[name]["text"], answered[name]["loss"]) == (text, pytest.approx(loss, abs=1e-4))
        assert unanswered[name]["loss"] is None
    assert echo["adapter"]["text"] == echo["reference"]
    assert (echo["adapter"]["is_cut"], echo["adapter"]["rouge_l"]) == (True, 0)
    assert report["comparison"]["num_references"] == 2


def test_predict_scores_json_answers_by_field(capsys):
    write_records({"prompt": "Dose?", "response": each} for each in ('{"a": 1, "b": 3}', '{"a": 1, "b": 2}', "No"))
    tokenizer = AutoTokenizer.from_pretrained("base")
    written = iter(tokenizer('{"a": 1, "b": 2}' + tokenizer.eos_token)["input_ids"])

    def dictate(module, _, output):
        if hasattr(module, "lm_head"):
            output.logits[..., next(written)] = 99

    with torch.nn.modules.module.register_module_forward_hook(dictate):
        assert main(["predict", "adapter", "in.jsonl", "--out", "out.csv"]) == 0
    printed = capsys.readouterr().out
    assert "Wholly right on 3 reference answers: 33.3 %" in printed
    assert "(F1, from 0 to 1) on 2 reference answers: 0.75" in printed
    assert "Valid JSON on 2 reference answers: 100.0 %" in printed


@pytest.mark.parametrize(
    "start",
    [
        "",
        "{{ raise_exception('No system role') if messages[0].role == 'system' }}",
        "{% set messages = messages | rejectattr('role', 'eq', 'system') | list %}",
    ],
    ids=["accepted", "refused", "dropped"],
)
def test_an_export_puts_the_system_message_where_training_did(start, capsys):
    Path("base/chat_template.jinja").write_text(start + CHAT_TEMPLATE)
    asked = PromptFormat(chat=True, prompt_template="{prompt}", system_message='Say "North".')
    save_export(Path("base"), Path("adapter"), asked=asked, preprocessing=Preprocessing(64, prompt_format=CHAT))
    assert main(["export", "out", "--from", "adapter", "--for", "vllm", "--format", "json"]) == 0
    report = json.loads(capsys.readouterr().out)
    names = {}
    exec("\n".join(report["load"]), names)  # noqa: S102
    prompt = names["tokenizer"].decode(names["encode"]("Who?")["input_ids"][0])
    assert asked.system_message in prompt
    assert prompt == prompt_renderer(Path("base"), "", {})(asked.messages("Who?"))
    assert ('"role": "system"' in "".join(report["serve"])) == (not start)


def test_a_record_stays_text_in_the_terminal_the_page_and_the_spreadsheet(capsys):
    write_records([{"prompt": HOSTILE, "response": HOSTILE, "loss": "mine"}] * 11)
    for out in ("out.html", "out.csv"):
        assert main(["predict", "adapter", "in.jsonl", "--compare", "--max-new-tokens", "2", "--out", out]) == 0
    printed = capsys.readouterr().out
    assert "[/bold]" in printed
    assert "\x1b" not in printed
    assert "the first 10 of 11" in printed
    assert Path("out.html").read_text().count("&lt;script&gt;") == 22
    with Path("out.csv").open(encoding="utf-8-sig", newline="") as file:
        row = next(csv.DictReader(file))
    assert (row["prompt"], row["input_loss"]) == (f"'{HOSTILE}", "mine")
    assert float(row["base_loss"]) == pytest.approx(stock("base", turns(HOSTILE), HOSTILE)[1], abs=1e-4)


@pytest.mark.search
@pytest.mark.parametrize(
    "kind", ["chat", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("text", "core", "dpo"))]
)
async def test_a_site_gets_a_page_when_the_federation_ends(kind, tmp_path):
    record = {"messages": turns("Who?", "four")}
    wanted = stock("base", turns("Who?"))[1]
    settings = {
        "model__task": "causal-lm",
        "model__labels": [],
        "adapter__target_modules": ["all-linear"],
        "adapter__modules_to_save": [],
        "adapter__global_rank": 4,
        "adapter__download": "whole",
        "rounds__min_clients": 1,
        "rounds__num_rounds": 1,
        "rounds__evaluate_every": 1,
        "training__local_steps": 3,
        "training__learning_rate": 1e-2,
    }
    if kind == "text":
        record = {"text": "Ada has four"}
        wanted = stock("base", "Ada has", " four")[1]
    elif kind == "core":
        settings |= {"aggregation__method": "core", "adapter__download": "slice"}
    elif kind == "dpo":
        record = {"chosen": turns("Who?", "four"), "rejected": turns("Who?", "no")}
        settings["model__task"] = "dpo"
    write_records([record] * 12)
    data = str(tmp_path / "in.jsonl")
    async with serving(config_of(tmp_path / "c", **settings)) as address:
        site = WorkerConfig.model_validate(
            {"name": "ada", "rank": 2, "state_dir": tmp_path / "ada", "coordinator": {"address": address}}
            | {"model": {"path": str(tmp_path / "base")}, "data": {"train": data, "test": data}, "home": "off"}
        )
        site.state_dir.mkdir()
        await work(site)
        async with observing(address) as observer:
            rounds = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds
    page = site.state_dir / "comparison.html"
    before, after = map(float, re.search(r"base model (\d+\.\d+), adapter (\d+\.\d+)", page.read_text()).groups())
    assert page.read_text().count("<section>") == 12
    assert "(the folder `home`) is not shown" in page.read_text()
    assert page.stat().st_mode & 0o077 == 0
    assert after < before == pytest.approx(wanted, abs=1e-3)
    if kind in ("chat", "core"):
        assert after == pytest.approx(rounds[-1].federated_metrics["eval_loss"], abs=2e-3)
