"""The output of `raflora simulate` and `raflora compare`, and how they resolve an experiment."""

import io
import math
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from rich.console import Console
from simulated_rows import a_run, an_experiment, key, run_row

from raflora.cli.main import main
from raflora.cli.studies.resolution import (
    ExperimentOptions,
    built_in_names,
    check_files,
    jobs_for,
    number_of_runs,
    resolve_experiment,
    rough_seconds,
)
from raflora.cli.studies.screen import SimulationScreen
from raflora.cli.studies.simulate import _check_results_folder
from raflora.cli.studies.tables import findings_screen, outcome_json, outcome_screen
from raflora.common.errors import ConfigError
from raflora.common.system.resource_limits import usable_cores
from raflora.simulation.engine.run import RunProgress
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.results import Results, write_parquet, write_results
from raflora.simulation.runner import ExperimentOutcome
from raflora.simulation.schedule import first_plans

pytestmark = pytest.mark.search

SETTINGS = """
name = "tiny"
[model]
path = "digits"
task = "image-classification"
[data]
train = "digits"
test = "digits"
[clients]
count = 4
ranks = [4, 8, 16]
per_round = 2
[rounds]
num_rounds = 3
[training]
learning_rate = 0.005
[[arms]]
name = "raflora"
[[arms]]
name = "flexlora"
method = "flexlora"
"""


@pytest.fixture
def settings(tmp_path: Path) -> str:
    path = tmp_path / "tiny.toml"
    path.write_text(SETTINGS, encoding="utf-8")
    return str(path)


def printed(*renderables: object, width: int = 160) -> str:
    console = Console(file=io.StringIO(), width=width)
    for each in renderables:
        console.print(each)
    return console.file.getvalue()  # type: ignore[attr-defined]


def test_every_built_in_experiment_can_be_read() -> None:
    assert {"digits", "rank-collapse", "methods"} <= set(built_in_names())
    for name in built_in_names():
        config = resolve_experiment(name).config
        assert config.name == name
        assert config.description
        assert rough_seconds(config) > 0
    assert rough_seconds(resolve_experiment("json").config) > 3600, "language models are slow to train"


def test_a_learning_rate_that_tuning_would_override_is_rejected() -> None:
    rate = "training.learning_rate=0.1"
    with pytest.raises(ConfigError, match="every arm of texts uses the value chosen by tuning"):
        resolve_experiment("texts", ExperimentOptions(overrides=(rate,)))
    untuned = resolve_experiment("texts", ExperimentOptions(overrides=(rate, "tuning.learning_rates=[]"))).config
    assert {plan.key.learning_rate for plan in first_plans(untuned)} == {0.1}


def test_the_command_line_narrows_an_experiment(settings: str, tmp_path: Path) -> None:
    wanted = ExperimentOptions((7,), ("flexlora",), tmp_path, ("rounds.num_rounds=5",))
    chosen = resolve_experiment(settings, wanted)
    assert chosen.config.seeds == (7,)
    assert [arm.name for arm in chosen.config.arms] == ["flexlora"]
    assert chosen.config.rounds.num_rounds == 5
    assert chosen.config.data.folder == tmp_path
    assert chosen.folder == tmp_path
    assert number_of_runs(chosen.config) == 1


def test_the_environment_overrides_an_experiment(settings: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFLORA__ROUNDS__NUM_ROUNDS", "9")
    assert resolve_experiment(settings).config.rounds.num_rounds == 9


def test_the_error_for_an_unknown_experiment_lists_the_known_ones() -> None:
    with pytest.raises(ConfigError, match=r"nothing: no such file or built-in experiment; .*digits.*rank-collapse"):
        resolve_experiment("nothing")


def test_the_error_for_an_unknown_arm_lists_the_known_ones(settings: str) -> None:
    with pytest.raises(ConfigError, match="--arms flora: the arms of tiny are raflora, flexlora"):
        resolve_experiment(settings, ExperimentOptions(arms=("flora",)))


@pytest.mark.parametrize("setting", ["clients.nothing", "nothing.alpha", "clients.count"])
def test_an_invalid_setting_of_an_arm_is_a_config_error(settings: str, tmp_path: Path, setting: str) -> None:
    broken = tmp_path / "broken.toml"
    broken.write_text(SETTINGS + f'set = {{"{setting}" = -1}}\n', encoding="utf-8")
    with pytest.raises(ConfigError, match=setting.partition(".")[0]):
        resolve_experiment(str(broken))


def test_the_cpu_variant_applies_unless_the_command_line_overrides_it(tmp_path: Path) -> None:
    path = tmp_path / "big.toml"
    path.write_text(f'without_gpu = {{"rounds.num_rounds" = 2, "clients.count" = 3}}\n{SETTINGS}', encoding="utf-8")
    assert resolve_experiment(str(path)).config.rounds.num_rounds == 3
    assert resolve_experiment(str(path)).on_cpu.config.rounds.num_rounds == 2
    decided = resolve_experiment(str(path), ExperimentOptions(overrides=("rounds.num_rounds=7",))).on_cpu.config
    assert (decided.rounds.num_rounds, decided.clients.count) == (7, 3)


def test_the_list_shows_names_and_times(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["simulate", "--list"]) == 0
    out = capsys.readouterr().out
    assert "rank-collapse" in out
    assert "min" in out


@pytest.mark.parametrize("arguments", [["simulate", "--list"], ["simulate", "--help"], ["compare", "--help"]])
def test_help_and_list_load_neither_torch_nor_matplotlib(arguments: list[str]) -> None:
    code = (
        "import sys; from raflora.cli.main import main; main(sys.argv[1:])\n"
        "heavy = {'torch', 'transformers', 'peft', 'matplotlib', 'sqlalchemy'} & set(sys.modules)\n"
        "sys.exit(f'loaded {heavy}' if heavy else 0)"
    )
    command = [sys.executable, "-c", code, *arguments]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ended.returncode == 0, ended.stderr


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["simulate"], "pass an experiment"),
        (["simulate", "nothing"], "no such file or built-in experiment"),
        (["compare"], "pass a results folder"),
        (["compare", "digits", "--baseline", "nobody"], "--baseline nobody: the arms of digits are raflora"),
        (["compare", "a", "b", "--out", "c.html"], "2 were given"),
    ],
)
def test_a_wrong_command_line_is_one_sentence(
    arguments: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    assert said in capsys.readouterr().err


def test_the_report_is_written_to_the_out_folder(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    (results := tmp_path / "results").mkdir()
    write_results(a_run(key("raflora"), 0.8), results)
    (results / "experiment.json").write_text(resolve_experiment("digits").config.model_dump_json(), encoding="utf-8")
    (folder := tmp_path / "pages").mkdir()
    assert main(["compare", str(results), "--out", str(folder)]) == 0
    assert (folder / "report.html").is_file()
    assert (folder / "pictures").is_dir()


@pytest.mark.parametrize("option", [["--out", "a-file/page.html"], ["--png", "a-file"], ["--png", "a-file/below/it"]])
def test_an_unusable_output_path_is_rejected_before_anything_runs(
    option: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("matplotlib")
    monkeypatch.chdir(tmp_path)
    Path("a-file").write_text("", encoding="utf-8")
    assert main(["compare", "digits", *option]) == 2
    assert f"{option[0]}: a-file is a file, but a folder is needed" in capsys.readouterr().err
    assert not Path("runs").exists()


def test_without_a_terminal_every_finished_run_is_a_line(settings: str) -> None:
    plans = first_plans(resolve_experiment(settings, ExperimentOptions((0,))).config)
    console = Console(file=io.StringIO(), width=100)
    with SimulationScreen(console) as screen:
        screen.planned(plans, already=0)
        screen.preparing(0, 0)
        screen.preparing(50, 100)
        screen.started(plans[0])
        screen.moved(plans[0], RunProgress(1, 3, 0, 2, math.nan))
        screen.finished(plans[0], run_row(plans[0].key), 0.5)
        screen.started(plans[1])
        screen.failed(plans[1], "no\x1b such data")
    assert console.file.getvalue().splitlines() == [  # type: ignore[attr-defined]
        "2 runs",
        "... preparing model and data",
        "... encoding records, 50 of 100",
        "[1/2] raflora, seed 0: accuracy 50.0 %, 3 rounds in 2.0 s",
        "flexlora, seed 0: failed: no\N{REPLACEMENT CHARACTER} such data",
    ]


def test_without_a_terminal_progress_is_printed_once_a_minute(settings: str) -> None:
    plans = first_plans(resolve_experiment(settings, ExperimentOptions((0,))).config)
    console = Console(file=io.StringIO(), width=40)
    seconds = 0.0
    with SimulationScreen(console, now=lambda: seconds) as screen:
        screen.planned(plans, already=0)
        screen.started(plans[0])
        screen.started(plans[1])
        for seconds in range(0, 181, 10):  # one client every ten seconds, two per round, thirty rounds
            screen.moved(plans[0], RunProgress(seconds // 20, 30, seconds // 10 % 2, 2, math.nan))
            if seconds == 110:
                screen.failed(plans[1], "no such data")
    assert console.file.getvalue().splitlines() == [  # type: ignore[attr-defined]
        "2 runs",
        "... 0 of 2 runs done, about 19 min 0 s left; raflora, seed 0: round 3/30; flexlora, seed 0: loading the model",
        "flexlora, seed 0: failed: no such data",
        "... 1 of 2 runs done, about 8 min 0 s left; raflora, seed 0: round 6/30",
        "... 1 of 2 runs done, about 7 min 0 s left; raflora, seed 0: round 9/30",
    ]


def test_the_time_estimate_of_a_resumed_run_ignores_its_earlier_rounds(settings: str) -> None:
    (plan,) = first_plans(resolve_experiment(settings, ExperimentOptions((0,), ("raflora",))).config)
    console = Console(file=io.StringIO(), width=100)
    seconds = 0.0
    with SimulationScreen(console, now=lambda: seconds) as screen:
        screen.planned([plan], already=0)
        screen.started(plan)
        screen.moved(plan, RunProgress(80, 100, 1, 2, math.nan))
        seconds = 60.0
        screen.moved(plan, RunProgress(82, 100, 0, 2, math.nan))
    assert "about 9 min 0 s left" in console.file.getvalue()  # type: ignore[attr-defined]


def test_on_a_terminal_an_active_run_shows_its_progress(settings: str) -> None:
    plans = first_plans(resolve_experiment(settings, ExperimentOptions((0,))).config)
    console = Console(file=io.StringIO(), width=100, force_terminal=True)
    with SimulationScreen(console) as screen:
        screen.planned(plans, already=0)
        screen.started(plans[0])
        screen.moved(plans[0], RunProgress(2, 3, 1, 2, 0.25))
    assert "round 2/3" in console.file.getvalue()  # type: ignore[attr-defined]
    assert "accuracy 25.0 %" in console.file.getvalue()  # type: ignore[attr-defined]


def test_the_outcome_is_a_table_and_the_same_as_json(settings: str) -> None:
    experiment: ExperimentConfig = resolve_experiment(settings).config
    outcome = ExperimentOutcome(an_experiment(), (), ())
    shown = printed(outcome_screen(experiment, outcome), findings_screen(experiment, outcome))
    assert "86.8 ± 0.4 (3)" in shown
    assert "+8.3 ± 0.8 (3)" in shown
    assert "! Above raflora: flora (+0.5 points)." in shown
    found = outcome_json(experiment, outcome)
    (stage,) = found["stages"]
    (group,) = stage["groups"]
    assert group["baseline"] == "flexlora"
    assert stage["arms"][0]["accuracy"]["mean"] == pytest.approx(0.868)
    assert found["missing"] == []


def test_names_and_numbers_are_not_truncated_at_80_columns() -> None:
    experiment = resolve_experiment("when-not").config
    results = Results()
    for seed in range(3):
        for arm in experiment.arms:
            results += a_run(key(arm.name, seed), 0.123, method=arm.method)
    lines = printed(outcome_screen(experiment, ExperimentOutcome(results, (), ())), width=80).splitlines()
    assert max(map(len, lines)) <= 80
    for arm in experiment.arms:
        (row,) = [line for line in lines if line.startswith(f"{arm.name}  ")]
        assert "12.3 ± 0.0 (3)" in row
        assert row.rstrip().endswith(" 3")
    assert any(line.startswith("hidden to fit the terminal: effective rank") for line in lines)
    # Arms that share a setting are grouped under it.
    assert "Arms with training.batch_size = 2" in lines


def test_a_wide_terminal_shows_everything(settings: str) -> None:
    shown = printed(
        outcome_screen(resolve_experiment(settings).config, ExperimentOutcome(an_experiment(), (), ())), width=200
    )
    assert "hidden to fit the terminal" not in shown
    assert "KiB" in shown


def test_tuning_runs_alone_give_no_comparison(settings: str) -> None:
    experiment = resolve_experiment(settings).config
    outcome = ExperimentOutcome(a_run(key("raflora", stage="tuning"), 0.5), (), ())
    assert "Only tuning runs have finished" in printed(outcome_screen(experiment, outcome))
    assert not printed(findings_screen(experiment, outcome)).strip()
    assert outcome_json(experiment, outcome)["stages"] == []


def test_a_screen_shows_a_dozen_findings_at_most() -> None:
    experiment = resolve_experiment("methods").config
    results = Results()
    for seed in range(3):
        for index, arm in enumerate(experiment.arms):
            reached = 0.5 + index / 100 + seed * (index % 3) / 200
            results += a_run(key(arm.name, seed), reached, method=arm.method)
    lines = printed(findings_screen(experiment, ExperimentOutcome(results, (), ())), width=10_000).splitlines()
    assert len(lines) <= 2 + 12 + 1
    assert "more in the report" in lines[-1]


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"seeds": "[0, 0]"}, "seeds: 0 is listed twice"),
        ({"tuning.learning_rates": "[0.1]", "tuning.seeds": "[1]"}, "seed 1 is both in seeds and in tuning.seeds"),
        ({"tuning.learning_rates": "[0.1, 0.1]"}, r"tuning\.learning_rates: 0\.1 is listed twice"),
        ({"tuning.learning_rates": "[0.1]", "data.validation": "0.0"}, r"set data\.validation above 0"),
    ],
)
def test_settings_that_would_fail_later_are_rejected_at_once(settings: str, changes: dict[str, str], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        resolve_experiment(
            settings, ExperimentOptions(overrides=tuple(f"{name}={value}" for name, value in changes.items()))
        )


@pytest.mark.parametrize("line", ['method = "nothing"', "kappa = 2.0"])
def test_an_arm_with_an_invalid_method_is_rejected_at_once(tmp_path: Path, line: str) -> None:
    path = tmp_path / "broken.toml"
    path.write_text(f'{SETTINGS}[[arms]]\nname = "third"\n{line}\n', encoding="utf-8")
    with pytest.raises(ConfigError, match="arm 'third': "):
        resolve_experiment(str(path))


def test_missing_data_is_reported_before_anything_runs(settings: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--data .*nowhere: there is no such folder"):
        resolve_experiment(settings, ExperimentOptions(data=tmp_path / "nowhere"))
    chosen = resolve_experiment("rank-collapse", ExperimentOptions(data=tmp_path))
    with pytest.raises(ConfigError, match=r"train\.jsonl.* pass the folder with --data"):
        check_files(chosen)


def test_the_environment_wins_over_the_variant_for_a_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "big.toml"
    path.write_text(f'without_gpu = {{"rounds.num_rounds" = 2}}\n{SETTINGS}', encoding="utf-8")
    monkeypatch.setenv("RAFLORA__ROUNDS__NUM_ROUNDS", "9")
    assert resolve_experiment(str(path)).on_cpu.config.rounds.num_rounds == 9


def test_the_default_is_one_job_per_cpu_core_and_at_most_one_per_run(settings: str) -> None:
    cores = usable_cores()
    assert jobs_for(resolve_experiment("methods").config) == cores
    assert jobs_for(resolve_experiment(settings, ExperimentOptions((0,), ("raflora",))).config) == 1


def test_a_results_folder_rejects_simulation_options(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("matplotlib")
    for option in (["--jobs", "2"], ["--data", str(tmp_path)], ["--cache", "x"], ["--results", "y"], ["--seeds", "1"]):
        assert main(["compare", str(tmp_path), *option]) == 2
        assert "apply only to an experiment that is simulated first" in capsys.readouterr().err


def test_unmeasured_values_are_null_in_json(settings: str) -> None:
    experiment = resolve_experiment(settings).config
    results = an_experiment()
    outcome = ExperimentOutcome(type(results)(runs=(run_row(key("raflora")),)), (), ())
    (stage,) = outcome_json(experiment, outcome)["stages"]
    assert stage["arms"][0]["accuracy"] == {"mean": None, "sd": None, "n": 0}
    assert "flexlora, seed 2" in outcome_json(experiment, outcome)["missing"]


def results_in(folder: Path) -> Path:
    experiment = ExperimentConfig.model_validate(tomllib.loads(SETTINGS))
    write_results(an_experiment(), folder)
    (folder / "experiment.json").write_text(experiment.model_dump_json(indent=2))
    return folder


@pytest.mark.parametrize("name", ["experiment.json", "runs.csv", "accuracy.csv", "gains.csv"])
def test_simulate_replaces_no_file_that_it_did_not_write(settings, tmp_path, capsys, name) -> None:
    pytest.importorskip("torch")
    (folder := tmp_path / "out").mkdir()
    (folder / name).write_text("mine")
    assert main(["simulate", settings, "--out", str(folder)]) == 2
    assert f"{name}: exists, and this command did not write it" in capsys.readouterr().err
    assert {file.name: file.read_text() for file in folder.iterdir()} == {name: "mine"}


def test_simulate_may_replace_its_own_results(tmp_path: Path) -> None:
    _check_results_folder(results_in(tmp_path))


def test_a_parquet_table_replaces_only_another(tmp_path: Path) -> None:
    pytest.importorskip("pyarrow")
    for _ in range(2):
        write_parquet(an_experiment(), tmp_path)
    (tmp_path / "runs.parquet").write_text("mine")
    with pytest.raises(ConfigError, match="did not write it"):
        write_parquet(an_experiment(), tmp_path)
    assert (tmp_path / "runs.parquet").read_text() == "mine"


def test_a_plot_replaces_only_a_plot_of_raflora(tmp_path: Path, capsys) -> None:
    figure = pytest.importorskip("matplotlib.figure")
    command = ["compare", str(results_in(tmp_path / "results")), "--png", str(tmp_path / "plots")]
    assert main(command) == main(command) == 0
    picture = min((tmp_path / "plots").iterdir())
    figure.Figure().savefig(picture)
    content = picture.read_bytes()
    assert main(command) == 2
    assert f"{picture.name}: exists, and this command did not write it" in capsys.readouterr().err
    assert picture.read_bytes() == content
