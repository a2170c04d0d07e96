"""`raflora init --model` writes working settings for the named model."""

import io
import os
import pty
import subprocess
import sys
import threading
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from hashlib import sha256
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

pytest.importorskip("torch")

from tiny_models import BERT_ORDER, LLAMA_ORDER, MOODS, save_bert, save_distilbert, save_vit, tiny_llama

from raflora.cli.main import main
from raflora.cli.setup.init_model import UNKNOWN_HEAD, model_sections
from raflora.cli.setup.init_options import ModelOptions
from raflora.cli.setup.model_files import read_metadata
from raflora.common.errors import ConfigError
from raflora.coordinator.config import AdapterConfig
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.model.adapter import load_model

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def _asks_no_hub(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


@pytest.fixture
def without_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a coordinator's machine."""
    monkeypatch.setattr("raflora.cli.setup.init_model.has_torch", lambda: False)


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Serve a fake hub on loopback, and yield the folder of its model ada/moods."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), partial(_Quiet, directory=str(tmp_path)))
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    monkeypatch.setenv("HF_HUB_OFFLINE", "0")
    monkeypatch.setenv("HF_TOKEN", "hf_never_sent")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}/")
    yield tmp_path / "ada/moods/resolve/main"
    server.shutdown()
    server.server_close()
    thread.join(timeout=60)


class _Quiet(SimpleHTTPRequestHandler):
    def send_head(self):
        is_unavailable = Path(self.translate_path(self.path) + ".unavailable").exists()
        return self.send_error(503) if is_unavailable else super().send_head()

    def end_headers(self):
        """Add the headers by which the Hub names a revision, a file's content and a missing file."""
        file = Path(self.translate_path(self.path))
        assert "Authorization" not in self.headers
        self.send_header("X-Repo-Commit", "1" * 40)
        self.send_header("ETag", sha256(file.name.encode()).hexdigest())
        if not (file.exists() or Path(f"{file}.unavailable").exists()):
            self.send_header("X-Error-Code", "EntryNotFound")
        super().end_headers()

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""


def test_the_head_is_the_layers_on_top_of_the_base_model(tmp_path: Path) -> None:
    model = save_distilbert(tmp_path / "tiny")
    written = tomllib.loads(model_sections(ModelOptions(str(model), labels=("no, yes",))).text)
    assert written["model"] == {"base_model": "tiny", "task": "sequence-classification", "labels": ["no", "yes"]}
    assert written["adapter"]["modules_to_save"] == ["pre_classifier", "classifier"]


def test_the_head_is_also_found_without_torch(tmp_path: Path, without_torch: None) -> None:
    model = save_distilbert(tmp_path / "tiny")
    written = tomllib.loads(model_sections(ModelOptions(str(model), labels=("no, yes",))).text)
    assert written["adapter"]["modules_to_save"] == ["pre_classifier", "classifier"]


def test_the_hub_is_asked_for_the_files_that_describe_a_model(hub: Path, without_torch: None) -> None:
    save_bert(hub, with_pooler=False)
    written = tomllib.loads(model_sections(ModelOptions("ada/moods", labels=("no", "yes"))).text)
    assert written["model"]["base_model"] == "ada/moods"
    assert written["adapter"]["modules_to_save"] == ["pooler", "classifier"]


@pytest.mark.parametrize("with_pooler", [True, False])
def test_a_pooler_that_the_checkpoint_lacks_is_trained_with_the_head(tmp_path: Path, with_pooler: bool) -> None:
    model = save_bert(tmp_path / "tiny", with_pooler=with_pooler)
    adapter = tomllib.loads(model_sections(ModelOptions(str(model), labels=MOODS)).text)["adapter"]
    assert adapter["modules_to_save"] == ([] if with_pooler else ["pooler"]) + ["classifier"]
    order = replace(BERT_ORDER, modules_to_save=tuple(adapter["modules_to_save"]))
    load_model(ModelConfig(path=str(model), device="cpu"), order)  # a worker accepts these settings unchanged


@pytest.mark.parametrize(("save", "order"), [(save_distilbert, BERT_ORDER), (tiny_llama, LLAMA_ORDER)])
def test_the_global_rank_does_not_exceed_the_narrowest_layer(tmp_path: Path, save, order) -> None:
    save(tmp_path / "tiny")
    order = replace(order, target_modules=("all-linear",), modules_to_save=())
    spec = load_model(ModelConfig(path=str(tmp_path / "tiny"), device="cpu"), order).spec
    assert read_metadata(str(tmp_path / "tiny")).narrowest == spec.largest_rank
    assert main(["init", str(tmp_path / "fed"), "--model", str(tmp_path / "tiny"), "--task", "custom"]) == 0
    written = tomllib.loads((tmp_path / "fed/federation.toml").read_text())
    assert written["adapter"]["global_rank"] == spec.largest_rank
    assert written["evaluation"] == {"metric": "eval_loss"}, "a custom script's own metric is set here"


def test_an_unknown_head_leaves_a_placeholder_in_the_file(without_torch: None) -> None:
    text = model_sections(ModelOptions("ada/moods", labels=("no", "yes"))).text
    assert UNKNOWN_HEAD in text
    with pytest.raises(ValueError, match="expected a layer name or name suffix"):
        AdapterConfig(**tomllib.loads(text)["adapter"], global_rank=8)
    told = model_sections(ModelOptions("ada/moods", labels=("no", "yes"), head=("pre_classifier, classifier",))).text
    assert tomllib.loads(told)["adapter"]["modules_to_save"] == ["pre_classifier", "classifier"]


def test_a_model_that_does_not_generate_text_needs_labels(tmp_path: Path) -> None:
    for model in (save_distilbert(tmp_path / "bert"), save_vit(tmp_path / "vit")):
        with pytest.raises(ConfigError, match=r"--model .*does not generate text, so it needs class labels.*--labels"):
            model_sections(ModelOptions(str(model)))
    written = tomllib.loads(model_sections(ModelOptions(str(tmp_path / "vit"), labels=("no", "yes"))).text)
    assert written["model"]["task"] == "image-classification"


def test_a_checkpoint_with_a_head_for_these_labels_gets_a_hint(tmp_path: Path) -> None:
    model = save_vit(tmp_path / "vit", labels=("left", "right"))
    assert (
        "remove this line to keep the checkpoint's head frozen"
        in model_sections(ModelOptions(str(model), labels=("left,right",))).text
    )
    assert "remove this line" not in model_sections(ModelOptions(str(model), labels=("right,left",))).text


def test_a_language_model_has_neither_classes_nor_a_new_head(tmp_path: Path) -> None:
    written = tomllib.loads(model_sections(ModelOptions(str(tiny_llama(tmp_path)))).text)
    assert written["model"]["task"] == "causal-lm"
    assert written["adapter"] == {"target_modules": ["all-linear"]}


def test_a_custom_training_script_needs_no_labels() -> None:
    written = tomllib.loads(model_sections(ModelOptions("any", "custom")).text)
    assert written == {"model": {"base_model": "any", "task": "custom"}, "adapter": {"target_modules": ["all-linear"]}}


@pytest.mark.parametrize(
    ("subject", "sentence"),
    [
        (ModelOptions("any", "causal-lm", ("no", "yes")), "--labels: task 'causal-lm' has no classes"),
        (ModelOptions("any", "image-classification"), "--labels: task 'image-classification' needs the names"),
        (ModelOptions("any", labels=("yes",)), "at least two classes"),
        (ModelOptions("any", labels=("no", "yes", "no")), "--labels: 'no' is listed twice"),
        (ModelOptions("any", "regression"), "--target: .* NAME=LOW..HIGH"),
        (ModelOptions("any", "dpo", language="de"), "--language: task 'dpo' has no use for it"),
        (ModelOptions("any", "ranking"), "unknown task; expected one of sequence-classification"),
        (ModelOptions(task="causal-lm"), "name it with --model"),
        (ModelOptions(labels=("no", "yes")), "name it with --model"),
        (ModelOptions(head=("classifier",)), "name it with --model"),
        (ModelOptions("/no/such/folder", labels=("no", "yes")), "--model /no/such/folder"),
    ],
)
def test_inconsistent_options_are_refused(subject: ModelOptions, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        model_sections(subject)


def test_without_a_model_an_example_is_written() -> None:
    assert tomllib.loads(model_sections(ModelOptions()).text)["adapter"]["target_modules"] == ["q_lin", "v_lin"]


def init_at_a_terminal(folder: Path, *flags: str) -> subprocess.CompletedProcess[bytes]:
    """Run `raflora init` on a terminal whose input ends at the first prompt."""
    master, terminal = pty.openpty()
    os.write(master, b"\x04")  # Ctrl-D
    command = [sys.executable, "-m", "raflora.cli.main", "init", str(folder), *flags]
    try:
        return subprocess.run(command, stdin=terminal, stdout=terminal, stderr=subprocess.PIPE, timeout=60, check=False)
    finally:
        os.close(terminal)
        os.close(master)


def test_end_of_input_at_a_prompt_gives_no_traceback(tmp_path: Path) -> None:
    done = init_at_a_terminal(tmp_path / "fed", "--ask")
    assert done.returncode == 2
    assert b"Traceback" not in done.stderr
    assert not (tmp_path / "fed").exists()


@pytest.mark.parametrize(("answer", "is_masked"), [("", True), ("y", True), ("No", False)])
def test_the_prompt_turns_secure_aggregation_off_only_for_a_no(answer, is_masked, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO(f"\n{answer}\n"))
    assert main(["init", str(tmp_path / "fed"), "--ask"]) == 0
    assert (
        tomllib.loads((tmp_path / "fed/federation.toml").read_text())["aggregation"].get("masked", False) is is_masked
    )


def test_init_does_not_prompt_by_default(tmp_path: Path) -> None:
    done = init_at_a_terminal(tmp_path / "fed")
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "fed/federation.toml").is_file()


@pytest.mark.parametrize(("name", "host"), [("localhost", "127.0.0.1"), ("fed.example.org", "0.0.0.0")])  # noqa: S104
def test_init_listens_where_its_name_points_and_weights_classes_equally(tmp_path: Path, name: str, host: str) -> None:
    assert main(["init", str(tmp_path / "fed"), "--name", name]) == 0
    settings = tomllib.loads((tmp_path / "fed/federation.toml").read_text())
    assert (settings["server"]["listen"], settings["evaluation"]["metric"]) == (f"{host}:7070", "balanced_accuracy")


@pytest.mark.parametrize(
    ("files", "warns"),
    [
        ({"tokenizer_config.json": "{}"}, True),
        ({"tokenizer_config.json": '{"chat_template": null}'}, True),
        ({"tokenizer_config.json": '{"chat_template": "{{ messages }}"}'}, False),
        ({"tokenizer_config.json": "{}", "chat_template.jinja": "{{ messages }}"}, False),
        ({"tokenizer_config.json": "{}", "chat_template.json": '{"chat_template": "{{ messages }}"}'}, False),
        ({"tokenizer_config.json": "{}", "chat_template.jinja.unavailable": ""}, False),
        ({"tokenizer_config.json": "<html>"}, False),
        ({}, False),
    ],
)
def test_init_warns_if_a_language_model_is_known_to_lack_a_chat_template(hub, tmp_path, capsys, files, warns):
    hub.mkdir(parents=True)
    for name, content in {"config.json": '{"model_type": "llama"}', **files}.items():
        (hub / name).write_text(content)
    assert main(["init", str(tmp_path / "federation"), "--model", "ada/moods"]) == 0
    assert ("no chat template" in "".join(capsys.readouterr())) == warns
