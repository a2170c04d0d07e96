"""The state folder of a site that finished with an earlier release still gives its model, its scores and its export."""

import json
from pathlib import Path

import pytest
from finished_site import COMMANDS, VERSIONS, unpack
from safetensors.numpy import load_file

from raflora.cli.main import main

pytestmark = [pytest.mark.search, pytest.mark.torch]
WEIGHTS = "adapter_model.safetensors"


@pytest.fixture(params=VERSIONS)
def run(request, tmp_path, monkeypatch, capsys):
    unpack(tmp_path, f"site-{request.param}")
    monkeypatch.chdir(tmp_path)

    def command(*arguments):
        assert main(list(arguments)) == 0, capsys.readouterr()
        return capsys.readouterr().out

    return command


def test_its_scores_are_shown_without_training_again(run):
    before = Path("a/home", WEIGHTS).read_bytes()
    found = json.loads(run(*COMMANDS["personalize"]))
    then = json.loads(Path("personalize.json").read_text())
    assert then.keys() <= found.keys()
    for key in ("kept", "num_records", "metric", "models"):
        assert found[key] == then[key]
    assert Path("a/home", WEIGHTS).read_bytes() == before


def test_its_model_has_the_same_loss(run):
    found = json.loads(run(*COMMANDS["predict"]))["comparison"]
    then = json.loads(Path("predict.json").read_text())["comparison"]
    assert then["adapter"]["loss"] < 0.999 * then["base"]["loss"]
    for model in ("base", "adapter"):
        assert found[model]["loss"] == pytest.approx(then[model]["loss"], rel=1e-4)


def test_its_model_is_exported(run, request):
    has_failed_a_test = request.node.callspec.params["run"] == "8111cbf4"
    run("export", "--from", "a", "exported", "--merged", *["--accept=leakage"] * has_failed_a_test)
    merged, base = (load_file(f"{folder}/model.safetensors") for folder in ("exported", "model"))
    assert merged.keys() == base.keys()
    assert any((merged[name] != base[name]).any() for name in base)


@pytest.mark.parametrize("run", ["8111cbf4"], indirect=True)
def test_the_stored_identifier_tests_stop_an_export(run, capsys):
    shown = ""
    for source, code in (("a", 1), ("a/adapter", 0)):  # only the own model has failed
        assert main(["export", "--from", source, f"exported-{len(source)}"]) == code
        shown += "".join(capsys.readouterr())
    files = [*Path("a/identifier-tests").iterdir()]
    assert files
    for file in files:
        assert json.loads(file.read_text())[-1]["line"] in " ".join(shown.split())
