"""`raflora local` without starting a federation: incompatible settings, and the report of the last round."""

import json
from collections.abc import Callable
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from canned_coordinator import summary
from coordinators import config_of, settings_of, to_toml
from rich.console import Console

from raflora.cli.main import main
from raflora.cli.one_machine.federation import Export, RunRecord, run_export
from raflora.cli.one_machine.local import as_json, lacks_evaluations, metrics_table, personalizes
from raflora.cli.one_machine.screen import LocalScreen
from raflora.cli.support.errors import ExitCode, Failed
from raflora.v1 import status_pb2
from raflora.worker.config import WorkerConfig


@pytest.fixture
def federation(tmp_path: Path) -> Callable[..., Path]:
    def write(**changes: object) -> Path:
        path = tmp_path / "federation.toml"
        path.write_text(to_toml(settings_of(tmp_path / "c", **changes)), encoding="utf-8")
        return path

    return write


@pytest.fixture
def worker(tmp_path: Path) -> Callable[..., Path]:
    def write(file: str, name: str, state: str) -> Path:
        path = tmp_path / file
        path.write_text(
            f'name = "{name}"\nrank = 2\nstate_dir = "{tmp_path / state}"\n'
            '[model]\npath = "m"\n[data]\ntrain = "t.csv"\ntest = "t.csv"\n',
            encoding="utf-8",
        )
        return path

    return write


def complaint(capsys: pytest.CaptureFixture[str], *words: object) -> str:
    assert main(["local", *map(str, words)]) == ExitCode.USAGE
    return capsys.readouterr().err


def test_two_workers_with_the_same_name_or_state_folder_are_rejected(
    federation: Callable[..., Path], worker: Callable[..., Path], capsys: pytest.CaptureFixture[str]
) -> None:
    one = worker("a.toml", "ada", "a")
    assert "b.toml: has the same name or state_dir as" in complaint(
        capsys, federation(), one, worker("b.toml", "ada", "b")
    )
    assert "b.toml: has the same name or state_dir as" in complaint(
        capsys, federation(), one, worker("b.toml", "bob", "a")
    )
    assert "a name is required" in complaint(capsys, federation(), worker("b.toml", "", "b"))


def test_too_few_workers_are_refused_before_anything_starts(
    federation: Callable[..., Path], worker: Callable[..., Path], capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    said = complaint(capsys, federation(), worker("a.toml", "ada", "a"))
    assert "found 1 training workers, but rounds.min_clients is 3" in said
    assert not (tmp_path / "c" / "state").exists()


def test_a_federation_with_certificates_is_rejected_with_advice(
    federation: Callable[..., Path], capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    path = federation()
    path.write_text(path.read_text() + f'\n[server.identity]\nfolder = "{tmp_path}/authority"\n')
    assert "remove [server.identity]" in complaint(capsys, path)


def test_without_workers_the_error_says_what_to_pass(
    federation: Callable[..., Path], capsys: pytest.CaptureFixture[str]
) -> None:
    assert "pass one worker.toml per site" in complaint(capsys, federation())


def test_a_setting_of_the_federation_can_be_overridden(
    federation: Callable[..., Path], worker: Callable[..., Path], capsys: pytest.CaptureFixture[str]
) -> None:
    said = complaint(capsys, federation(), worker("a.toml", "ada", "a"), "--set", "rounds.min_clients=7")
    assert "found 1 training workers, but rounds.min_clients is 7" in said


def told() -> status_pb2.RoundSummary:
    found = summary(3)
    del found.evaluations[:]
    for name, rank in (("bob", 8), ("ada", 2)):
        metrics = {"accuracy_norm": 0.5, "eval_loss": 1.25, "token_accuracy": rank / 10}
        found.evaluations.add(client_id=name, lora_rank=rank, num_examples=40, metrics=metrics)
    return found


def test_metrics_are_formatted_as_on_other_screens() -> None:
    shown = StringIO()
    Console(file=shown, width=80).print(metrics_table(told()))
    lines = [" ".join(line.split()) for line in shown.getvalue().splitlines()]
    assert lines == [
        "site rank examples accuracy_norm eval_loss token_accuracy",
        "ada 2 40 50.0 % 1.250 20.0 %",
        "bob 8 40 50.0 % 1.250 80.0 %",
    ]


def test_a_script_gets_the_last_round_s_metrics_and_energies() -> None:
    story = RunRecord("raflora", rounds=[summary(2), told()], total_seconds=12.34)
    found = json.loads(json.dumps(as_json("moods", story, Path("logs"), Path("made")), allow_nan=False))
    assert (found["federation"], found["rounds"], found["last_round"], found["seconds"]) == ("moods", 2, 3, 12.3)
    assert [(site["site"], site["rank"]) for site in found["sites"]] == [("ada", 2), ("bob", 8)]
    assert found["sites"][0]["metrics"]["eval_loss"] == 1.25
    assert sum(partition["energy_share"] for partition in found["energies"]) == pytest.approx(1.0)
    assert (found["logs"], found["adapter"]) == ("logs", "made")


def test_an_already_finished_federation_reports_its_last_round() -> None:
    story = RunRecord("raflora", was_over=True, ending=status_pb2.FederationStatus(last_round=told()))
    found = as_json("moods", story, Path("logs"), None)
    assert (found["rounds"], found["last_round"], found["adapter"]) == (0, 3, None)
    assert [site["site"] for site in found["sites"]] == ["ada", "bob"]


def test_a_nan_metric_is_null() -> None:
    story = RunRecord("raflora", rounds=[told()])
    story.rounds[0].evaluations[0].metrics["eval_loss"] = float("nan")
    sites = {site["site"]: site["metrics"] for site in as_json("moods", story, Path("logs"), None)["sites"]}
    assert (sites["bob"]["eval_loss"], sites["ada"]["eval_loss"]) == (None, 1.25)


@pytest.mark.parametrize(
    ("every", "rounds", "evaluated", "lacks"),
    [
        (1, [1, 2, 3], [], True),
        (1, [1, 2, 3], [1], False),
        (2, [1], [], False),  # none was due yet
        (2, [1, 2], [], True),
        (5, [1, 2, 3], [], True),  # the last round is always evaluated
        (0, [1, 2, 3], [], False),
    ],
)
def test_missing_evaluations_are_detected_if_some_were_due_and_none_succeeded(
    every: int, rounds: list[int], evaluated: list[int], lacks: bool, tmp_path: Path
) -> None:
    config = config_of(tmp_path, rounds__num_rounds=3, rounds__evaluate_every=every)
    story = RunRecord("raflora", rounds=[status_pb2.RoundSummary(round=number) for number in rounds])
    for one in story.rounds:
        if one.round in evaluated:
            one.evaluations.add(client_id="ada")
    assert lacks_evaluations(config, story) is lacks


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, True),
        ({"home": "off"}, False),
        ({"evaluator": True, "data": {"test": "t.csv"}}, False),
        ({"trainer": {"script": "train.py"}}, False),  # as documented in `raflora docs python`
        ({"trainer": {"script": "train.py"}, "home": "afterwards"}, True),
    ],
)
def test_only_sites_that_personalize_are_waited_for(settings: dict[str, Any], expected: bool) -> None:
    site = WorkerConfig.model_validate({"model": {"path": "m"}, "data": {"train": "t.csv"}, **settings})
    assert personalizes(site) is expected


def test_a_failed_task_is_shown_with_the_path_of_its_log(tmp_path: Path) -> None:
    shown = StringIO()
    screen = LocalScreen(Console(file=shown, width=200), tmp_path / "logs")
    screen.failed(status_pb2.AssignmentStatus(client_id="ada", last_failure="wrong_method: set evaluation.match"))
    assert f"ada failed its task: wrong_method: set evaluation.match ({tmp_path}/logs/ada.log)" in shown.getvalue()


def test_a_clipped_update_is_reported_below_its_round() -> None:
    shown = StringIO()
    done = summary(8)
    done.contributions.add(client_id="ada")
    done.contributions.add(client_id="bob", clipped=1234.5, clipped_part="ranks 1-4")
    LocalScreen(Console(file=shown, width=200)).round_ended(done, status_pb2.FederationStatus(num_rounds=9))
    clipped = [line.strip() for line in shown.getvalue().splitlines() if "clipped" in line]
    assert clipped == ["the update from bob was clipped: it changed ranks 1-4 1,200 times as much as usual"]


async def test_a_failed_export_says_that_the_trained_adapter_is_saved(tmp_path: Path) -> None:
    (tmp_path / "adapter").write_text("a file, where the folder should be")
    with pytest.raises(Failed, match=r"(?s)raflora export .*The trained adapter is saved\. Rerun the command"):
        await run_export(Export(tmp_path / "adapter"), "127.0.0.1:1", tmp_path / "export.log")
