"""`raflora export --for llama.cpp`: its files and refusals, and that llama.cpp and Ollama compute as PEFT does."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from chat_families import ASK, ASK_AGAIN, FAMILIES, RULE, TELL
from gguf import GGUFReader
from gguf_servers import free_port, llama_server, request, running, write_other_base
from peft import PeftModel
from published_models import save_export, save_published
from tiny_models import CHAT_TEMPLATE
from tokenizers import Regex, Tokenizer, pre_tokenizers
from tokenizers.processors import TemplateProcessing
from transformers import AutoModelForCausalLM, AutoTokenizer
from transformers.convert_slow_tokenizer import TikTokenConverter
from transformers.models.qwen2.tokenization_qwen2 import PRETOKENIZE_REGEX

from raflora.cli.main import main
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.adapter_files.peft_format import read_peft_folder
from raflora.worker.config import ModelConfig
from raflora.worker.data.records.conversations import Conversation
from raflora.worker.data.records.turns import read_turns
from raflora.worker.trainer.model.base_model import resolve_folder
from raflora.worker.trainer.tasks.language.tokens import Tokens

pytestmark = pytest.mark.torch
EXPORT = ["export", "--from", "adapter", "--for", "llama.cpp"]
IDS = list(range(20, 60))
NO_ADAPTER = {"lora": [{"id": 0, "scale": 0}]}
LLAMA3_ROPE = {
    "rope_type": "llama3",
    "rope_theta": 500.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
}


@pytest.fixture(autouse=True)
def _in_a_folder_without_the_hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def export(capsys, *options):
    capsys.readouterr()
    assert main([*EXPORT, "--format", "json", *options]) == 0
    return json.loads(capsys.readouterr().out)


def printed(report, start):
    return shlex.split(next(line for line in report["serve"] if line.startswith(start)))


def remove_template(report):
    program, *arguments = printed(report, "gguf-new-metadata")
    subprocess.run([Path(sys.executable).with_name(program), *arguments], check=True)
    subprocess.run(printed(report, "rm "), check=True)


def test_the_file_for_ollama_has_no_template_that_could_replace_that_of_the_modelfile(capsys):
    save_export(save_published(Path("base"), "llama"), Path("adapter"), chat_template=CHAT_TEMPLATE)
    report = export(capsys, "out", "--with-base")
    os.link("out/base.gguf", printed(report, "llama-export-lora")[-1])  # merging keeps the metadata
    remove_template(report)
    base, merged = (GGUFReader(f"out/{name}.gguf").fields.keys() for name in ("base", "merged"))
    assert base - merged == {"tokenizer.chat_template"}
    assert {path.stem for path in Path("out").glob("*.gguf")} == {"adapter", "base", "merged"}


@pytest.mark.parametrize(("family", "first_rows"), [("llama", [0, 16, 1, 17]), ("qwen3", [0, 1, 2, 3])])
def test_only_llama_has_its_key_rows_interleaved(family, first_rows, capsys):
    adapter, scaling = read_peft_folder(save_export(save_published(Path("base"), family), Path("adapter")))
    export(capsys, "out")
    file = GGUFReader("out/adapter.gguf")
    tensors = {tensor.name: tensor.data for tensor in file.tensors}
    keys = adapter.modules["model.layers.1.self_attn.k_proj"]
    assert len(tensors) == 28
    assert np.array_equal(tensors["blk.1.attn_k.weight.lora_b"][:4], keys.lora_B[first_rows])
    assert file.fields["adapter.lora.alpha"].contents() == pytest.approx(2 * scaling)


@pytest.mark.parametrize(
    ("family", "origin", "options", "words"),
    [
        ("phi3", {}, (), "family 'phi3' is not supported"),
        ("llama", {"task": "seq2seq"}, (), "the task is 'seq2seq'"),
        ("llama", {"modules_to_save": ("lm_head",)}, (), "fully trained ['lm_head']"),
        ("llama", {}, ("--model", "elsewhere"), "name its folder with --model"),
        ("llama", {}, ("--model", "narrow"), "has the width 32"),
        ("llama", {}, ("--model", "narrow", "--with-base"), "the federation trained on"),
        ("llama", {}, ("--merged",), "takes no --merged"),
        ("gemma2", {}, ("--with-base",), "does not support the architecture gemma2"),
    ],
)
def test_what_cannot_be_converted_is_refused_by_name(family, origin, options, words, capsys):
    save_export(save_published(Path("base"), family), Path("adapter"), **origin)
    save_published(Path("narrow"), "llama", hidden_size=32)
    assert main([*EXPORT, "out", *options]) in (1, 2)
    assert words in capsys.readouterr().err
    assert not list(Path().glob("*out*"))


def test_vision_layers_and_a_template_that_ollama_cannot_have_are_reported(capsys):
    numbered = "{% for message in messages %}{{ loop.index }}. {{ message.content }}{% endfor %}"
    save_export(save_published(Path("base"), "gemma3"), Path("adapter"), chat_template=numbered)
    report = export(capsys, "out")
    assert printed(report, "llama-export-lora")[-1].endswith("merged.gguf"), "the file keeps its own template"
    warnings = "\n".join(report["warnings"])
    assert "omits 6 vision layers" in warnings
    assert "the Modelfile has no TEMPLATE" in warnings
    assert "language_model" not in warnings


def test_the_modelfile_stops_at_either_end_token_and_moves_a_refused_system_message(capsys):
    FAMILIES["Gemma, Gemma 2"].tokenizer().save_pretrained(save_published(Path("base"), "llama"))
    save_export(Path("base"), Path("adapter"))
    export(capsys, "out")
    text = Path("out/Modelfile").read_text()
    assert r'<start_of_turn>user\n" }}{{ .System }}{{ "\n\n" }}' in text
    assert {'PARAMETER stop "<end_of_turn>"', 'PARAMETER stop "<eos>"'} <= set(text.splitlines())


def test_a_new_export_removes_the_model_that_was_merged_with_the_earlier_adapter(capsys):
    save_export(save_published(Path("base"), "llama"), Path("adapter"))
    export(capsys, "out", "--with-base")
    Path("out/merged.gguf").touch()
    export(capsys, "out", "--overwrite")
    assert {path.name for path in Path("out").glob("*.gguf")} == {"adapter.gguf", "base.gguf"}


@pytest.mark.parametrize(
    ("pattern", "rule"),
    [(TikTokenConverter().pattern, "llama-bpe"), (PRETOKENIZE_REGEX, "qwen2"), (r"\w+", None)],
    ids=["llama3", "qwen", "unknown"],
)
def test_a_base_model_is_written_only_if_llama_cpp_splits_words_as_its_tokenizer_does(pattern, rule):
    save_export(save_published(Path("base"), "llama"), Path("adapter"))
    tokenizer = Tokenizer.from_file("base/tokenizer.json")
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(pattern), "isolated"), to_bytes])
    tokenizer.save("base/tokenizer.json")
    assert main([*EXPORT, "out", "--with-base"]) == (0 if rule else 1)
    if rule:
        assert GGUFReader("out/base.gguf").fields["tokenizer.ggml.pre"].contents() == rule


def test_the_adapter_is_written_without_torch():
    save_export(save_published(Path("base"), "llama"), Path("adapter"))
    script = """
import sys
sys.modules.update(dict.fromkeys(["torch", "transformers", "peft", "huggingface_hub"]))
from raflora.cli.main import main
sys.exit(main())
"""
    subprocess.run([sys.executable, "-c", script, *EXPORT, "out"], check=True)
    assert len(GGUFReader("out/adapter.gguf").tensors) == 28


def distance(port, logits, **options):
    """Return how far llama.cpp's log-probabilities of the likeliest next tokens are from these logits."""
    body = {"prompt": IDS, "n_predict": 1, "n_probs": 20, "cache_prompt": False, "grammar": 'root ::= "a"', **options}
    found = request(port, "/completion", body)["completion_probabilities"][0]["top_logprobs"]
    wanted = logits[0, -1].log_softmax(-1).tolist()
    return max(abs(each["logprob"] - wanted[each["id"]]) for each in found)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("llama", {"rope_parameters": LLAMA3_ROPE}),
        ("mistral", {"sliding_window": None}),
        ("qwen2", {"head_dim": 16, "tie_word_embeddings": True}),
        *((family, {}) for family in ("qwen3", "qwen3_5", "gemma", "gemma2", "gemma3")),
    ],
)
def test_llama_cpp_computes_what_peft_computes(family, settings, capsys):
    save_export(save_published(Path("base"), family, **settings), Path("adapter"))
    folder = "Ada's models, 2nd"
    if family.startswith(("gemma", "qwen3_5")):
        report = export(capsys, folder)
        write_other_base(Path("base"), Path(folder, "base.gguf"))
    else:
        report = export(capsys, folder, "--with-base")
    model = AutoModelForCausalLM.from_pretrained("base", attn_implementation="eager")
    before = model(torch.tensor([IDS])).logits
    after = PeftModel.from_pretrained(model, "adapter")(torch.tensor([IDS])).logits
    with llama_server(printed(report, "llama-server")) as port:
        assert distance(port, before, **NO_ADAPTER) < 0.02
        assert distance(port, after) < 0.02
        assert distance(port, before) > 0.2


@pytest.mark.nightly
@pytest.mark.parametrize("family", ["Llama 3.2", "Qwen3", "Qwen3.5"])
def test_the_printed_command_renders_the_prompts_of_training(family, capsys):
    tokenizer = FAMILIES[family].tokenizer()
    save_export(save_published(Path("base"), "llama"), Path("adapter"), chat_template=tokenizer.chat_template)
    messages = [RULE, ASK, TELL, ASK_AGAIN]
    trained = Tokens(tokenizer, Path("base")).of_prompt(Conversation(read_turns([*messages, TELL], "")), "")
    with llama_server(printed(export(capsys, "out", "--with-base"), "llama-server")) as port:
        served = request(port, "/apply-template", {"messages": messages})["prompt"]
    beginning = AutoTokenizer.from_pretrained("base").bos_token
    assert served.removeprefix(beginning) == tokenizer.decode(trained).removeprefix(tokenizer.bos_token)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("tokenizer_adds", "template_writes"), [(True, False), (True, True), (False, True), (False, False)]
)
def test_llama_cpp_has_the_tokens_of_training_whoever_writes_the_start_token(tokenizer_adds, template_writes, capsys):
    tokenizer = AutoTokenizer.from_pretrained(save_published(Path("base"), "llama"))
    start = (tokenizer.bos_token, tokenizer.bos_token_id)
    if tokenizer_adds:
        tokenizer.backend_tokenizer.post_processor = TemplateProcessing(f"{start[0]} $A", special_tokens=[start])
    turns = "{% for m in messages %}{{ m.role + ':\\n' + m.content + eos_token }}{% endfor %}"
    tokenizer.chat_template = (
        "{{ bos_token }}" * template_writes + turns + "{{ 'assistant:\\n' if add_generation_prompt }}"
    )
    tokenizer.save_pretrained("base")
    save_export(Path("base"), Path("adapter"))
    messages = [RULE, ASK, TELL, ASK_AGAIN]
    trained = Tokens(tokenizer, Path("base")).of_prompt(Conversation(read_turns([*messages, TELL], "")), "")
    command = printed(export(capsys, "out", "--with-base"), "llama-server")
    field = GGUFReader("out/base.gguf", "r+").fields["tokenizer.ggml.add_bos_token"]
    assert field.contents() == (tokenizer_adds and template_writes)
    field.parts[-1][0] = True  # as in a file from another converter
    with llama_server(command) as port:
        prompt = request(port, "/apply-template", {"messages": messages})["prompt"]
        assert request(port, "/tokenize", {"content": prompt, "add_special": True})["tokens"] == trained
        answer = request(
            port, "/v1/chat/completions", {"messages": messages, "max_tokens": 1, "grammar": 'root ::= "a"'}
        )
        assert answer["usage"]["prompt_tokens"] == len(trained)
    if tokenizer_adds and not template_writes:
        program, *arguments = printed(export(capsys, "other"), "gguf-set-metadata")
        os.link("out/base.gguf", "other/merged.gguf")
        subprocess.run([Path(sys.executable).with_name(program), *arguments], check=True)
        assert not GGUFReader("other/merged.gguf").fields[field.name].contents()


def test_the_recorded_reasoning_mode_reaches_the_servers(capsys):
    template = FAMILIES["Qwen3.5"].tokenizer().chat_template
    used = Preprocessing(prompt_format="chat", enable_thinking=True)
    save_export(save_published(Path("base"), "llama"), Path("adapter"), chat_template=template, preprocessing=used)
    assert "--reasoning" not in printed(export(capsys, "out"), "llama-server")
    assert r'<think>\n" }}"""' in Path("out/Modelfile").read_text()
    assert main(["export", "other", "--from", "adapter", "--for", "vllm"]) == 0
    assert '"enable_thinking": true' in capsys.readouterr().out


@pytest.mark.nightly
def test_smollm2_gives_the_greedy_answers_of_peft(capsys):
    base = resolve_folder(ModelConfig(path="HuggingFaceTB/SmolLM2-135M-Instruct"))
    save_export(base, Path("adapter"), scaling=0.01)
    report = export(capsys, "out", "--with-base", "--model", str(base))
    tokenizer = AutoTokenizer.from_pretrained(base)
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base, dtype="float32"), "adapter")
    with llama_server(printed(report, "llama-server")) as port:
        for question in ("How do I set a new PIN?", "I paid 1234.50 € in Zürich. What's next?"):
            messages = [{"role": "user", "content": question}]
            inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
            tokens = model.generate(**inputs, max_new_tokens=16, do_sample=False)[0, inputs["input_ids"].shape[1] :]
            body = {"messages": messages, "max_tokens": 16, "temperature": 0, "cache_prompt": False}
            adapted, plain = (
                request(port, "/v1/chat/completions", body | more)["choices"][0]["message"]["content"]
                for more in ({}, NO_ADAPTER)
            )
            assert adapted == tokenizer.decode(tokens, skip_special_tokens=True) != plain


@pytest.mark.nightly
def test_ollama_uses_the_adapter_and_the_chat_template_of_training(tmp_path, capsys):
    default = '{% if messages[0].role != "system" %}{% raw %}Say """{{ .Hi }}""" \\ é{% endraw %}{% endif %}'
    template = default + CHAT_TEMPLATE
    save_export(save_published(Path("base"), "llama"), Path("adapter"), chat_template=template)
    report = export(capsys, "out", "--with-base")
    tokenizer = AutoTokenizer.from_pretrained("base")
    tokenizer.chat_template = template
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained("base"), "adapter")
    turns = [{"role": role, "content": f"How many {role}s?"} for role in ("system", "user", "assistant", "user")]
    port = free_port()
    environment = {**os.environ, "HOME": str(tmp_path), "OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1"}
    with running(["ollama", "serve"], environment):
        request(port, "/api/version")
        subprocess.run(printed(report, "llama-export-lora"), check=True)
        remove_template(report)
        subprocess.run(printed(report, "ollama create"), env=environment, check=True)
        for messages in (turns, turns[1:], turns[3:]):
            inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
            options = {"temperature": 0, "num_predict": 8, "num_thread": 1}
            body = {"model": "out", "messages": messages, "stream": False, "logprobs": True, "options": options}
            # JSON keeps a random model from starting with half of a character, which Ollama does not report.
            found = request(port, "/api/chat", body | {"format": "json"})
            assert found["prompt_eval_count"] == inputs["input_ids"].shape[1]
            first = found["logprobs"][0]
            (token,) = tokenizer(first["token"])["input_ids"]
            wanted = model(**inputs).logits[0, -1].log_softmax(-1)[token].item()
            assert first["logprob"] == pytest.approx(wanted, abs=0.02)
