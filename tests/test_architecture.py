"""The project against the rules of tests/architecture.py, and each rule against a source that breaks it."""

import subprocess
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path

import architecture as rules
import pytest
from architecture import Breach, Source, parse

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = tuple(rules.MAY_IMPORT)


def _is_ours(path: str) -> bool:
    return path.endswith(".py") and not path.endswith(("_pb2.py", "_pb2_grpc.py"))


def _sources(folders: Iterable[str]) -> tuple[Source, ...]:
    paths = sorted(path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    names = [path.relative_to(ROOT).as_posix() for path in paths]
    return tuple(parse(name, (ROOT / name).read_text(encoding="utf-8")) for name in names if _is_ours(name))


PRODUCT = _sources(PACKAGES)
EVERYTHING = PRODUCT + _sources(("proto", "tests", "benchmarks", "docs", "examples"))


def _hold(breaches: Iterable[Breach]) -> None:
    report = "\n".join(str(breach) for breach in breaches)
    if report:
        pytest.fail(report, pytrace=False)


def _sentences(breaches: Iterable[Breach]) -> list[str]:
    return [str(breach) for breach in breaches]


# --- the project


def test_packages_import_only_what_the_table_allows() -> None:
    _hold(rules.table_breaches(PRODUCT))


def test_internal_modules_are_imported_with_the_package_prefix() -> None:
    _hold(rules.old_name_breaches(EVERYTHING))


def test_libraries_are_imported_only_where_they_belong() -> None:
    _hold(rules.outside_breaches(PRODUCT))


def test_the_agent_reaches_no_torch_and_the_trainer_no_grpc() -> None:
    _hold(rules.worker_breaches(PRODUCT))


def test_the_state_machine_imports_only_pure_parts_of_the_standard_library() -> None:
    _hold(rules.purity_breaches(PRODUCT))


@pytest.mark.parametrize("folder", rules.LAYERED)
def test_the_worker_has_no_upward_import(folder: str) -> None:
    _hold(rules.upward_breaches(PRODUCT, folder))


def test_only_the_task_runner_and_the_notices_send() -> None:
    _hold(rules.sending_breaches(PRODUCT))


def test_only_the_migrations_name_a_release() -> None:
    files = [*(ROOT / source.path for source in PRODUCT), *(ROOT / "proto").rglob("*.proto")]
    _hold(rules.release_breaches({file.relative_to(ROOT).as_posix(): file.read_text("utf-8") for file in files}))


def test_a_release_is_caught_but_not_an_address() -> None:
    text = "host = '127.0.0.1' or '0.0.0.0'\nx = 1  # up to 0.10.0.\n_KNOWN = '0.5.0'\n"
    assert [breach.line for breach in rules.release_breaches({"worker/a.py": text})] == [2, 3]
    assert not _sentences(rules.release_breaches({"worker/migrate.py": text}))


def test_there_is_one_assignment_per_line() -> None:
    _hold(rules.assignment_breaches(PRODUCT))


def test_only_the_recipe_computes_with_the_step_size() -> None:
    _hold(rules.step_size_breaches(PRODUCT))


def test_there_are_no_import_cycles() -> None:
    _hold(rules.circle_breaches(PRODUCT))


@pytest.mark.parametrize("verb", sorted(s.path for s in PRODUCT if s.path.startswith("cli/")))
def test_the_command_starts_without_what_only_workers_install(verb: str) -> None:
    # `raflora --help` loads every command, even if only the coordinator is installed.
    extras = rules.HEAVY | {"sklearn", "matplotlib", "PIL"}
    _hold(rules.start_breaches(verb, PRODUCT, extras))


def test_the_web_dashboard_imports_no_large_library() -> None:
    large = frozenset({"numpy", "pydantic", "cyclopts", "rich", "structlog", "cryptography", "sqlalchemy"})
    _hold(rules.start_breaches("cli/web/server.py", PRODUCT, large))


def test_the_python_interface_does_not_import_the_command_line() -> None:
    entry_points = {"raflora/__main__.py", "raflora/agent.py"}
    interface = [source.path for source in PRODUCT if source.path.startswith("raflora/")]
    for path in sorted(set(interface) - entry_points):
        _hold(rules.start_breaches(path, PRODUCT, frozenset({"cli"})))


def test_peft_key_names_appear_in_only_one_file() -> None:
    _hold(rules.peft_key_breaches(PRODUCT))


def test_environment_variables_are_read_in_one_file() -> None:
    _hold(rules.environment_breaches(PRODUCT))


def test_every_subprocess_gets_a_copy_of_the_environment() -> None:
    _hold(rules.inherited_environment_breaches(PRODUCT))
    planted = parse("cli/main.py", "subprocess.run(command, env={})\nsubprocess.Popen(command)\n")
    assert [breach.line for breach in rules.inherited_environment_breaches([planted])] == [2]


def test_nothing_executes_data_as_code() -> None:
    # Tests are left out: some must forge what an attacker would send.
    _hold(rules.unsafe_breaches(PRODUCT + _sources(("proto", "benchmarks", "docs", "examples"))))


def test_functions_are_short_enough_to_be_read() -> None:
    _hold(rules.length_breaches(EVERYTHING))


def test_every_file_has_a_docstring() -> None:
    _hold(rules.docstring_breaches(EVERYTHING))


@pytest.mark.parametrize("package", sorted(rules.MAY_IMPORT.keys() - {rules.INTERFACE}))
def test_the_imported_package_is_this_checkout_s(package: str) -> None:
    assert Path(import_module(f"raflora.{package}").__file__ or "").resolve().parent == ROOT / package


def test_no_file_names_a_path_of_the_machine_it_was_written_on() -> None:
    # Only inside a clone; elsewhere (an unpacked sdist) there is no list of what belongs to the project.
    listing = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=False)
    private = ("/wo" + "rk/", "/ro" + "ot/", "file" + ":///")
    for name in listing.stdout.splitlines():
        path = ROOT / name
        if path.is_file() and path.suffix not in {".png", ".binpb", ".safetensors", ".gz", ".xz"}:
            for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
                assert not any(word in line for word in private), f"{name}:{number}: {line.strip()}"


# --- the rules themselves: each can fail


def test_the_table_catches_a_coordinator_that_imports_a_worker() -> None:
    planted = parse("coordinator/engine.py", "import json\nfrom raflora.worker.agent.transport.client import Client\n")
    assert _sentences(rules.table_breaches([planted])) == [
        "coordinator/engine.py:2: coordinator must not import worker (raflora.worker.agent.transport.client.Client)"
    ]


def test_the_table_catches_a_worker_that_imports_the_interface() -> None:
    planted = parse("worker/agent/loop.py", "from raflora.merging import merge\n")
    assert _sentences(rules.table_breaches([planted])) == [
        "worker/agent/loop.py:1: worker must not import raflora (raflora.merging.merge)"
    ]


def test_the_table_catches_a_common_that_imports_anything_of_ours() -> None:
    planted = parse("common/telemetry/logs.py", "def f():\n    import raflora.cli.main\n")
    assert _sentences(rules.table_breaches([planted])) == [
        "common/telemetry/logs.py:2: common must not import cli (raflora.cli.main)"
    ]


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("coordinator/engine.py", "import torch.nn"),
        ("cli/one_machine/demo.py", "from transformers import Trainer"),
        ("coordinator/engine.py", "import grpc.aio"),
        ("worker/agent/loop.py", "import grpc"),
        ("simulation/engine/run.py", "from grpc_health.v1 import health"),
        ("coordinator/engine.py", "from raflora.v1 import status_pb2"),
        ("worker/agent/loop.py", "from google.protobuf.message import Message"),
    ],
)
def test_a_library_in_the_wrong_file_is_caught(path: str, line: str) -> None:
    assert [b.line for b in rules.outside_breaches([parse(path, f'"""X."""\n{line}\n')])] == [2]


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("worker/trainer/model/adapter.py", "import torch"),
        ("simulation/engine/run.py", "import datasets"),
        ("coordinator/servicers/status.py", "import grpc.aio"),
        ("coordinator/server.py", "from raflora.v1 import status_pb2"),
    ],
)
def test_a_library_in_the_right_file_is_allowed(path: str, line: str) -> None:
    assert not _sentences(rules.outside_breaches([parse(path, line)]))


def test_an_agent_that_reaches_torch_through_another_file_is_caught() -> None:
    agent = parse("worker/agent/loop.py", "from raflora.worker.trainer.model.adapter import load\n")
    model = parse("worker/trainer/model/adapter.py", "import json\nimport torch\n")
    assert _sentences(rules.worker_breaches([agent, model])) == [
        "worker/agent/loop.py:1: is part of the agent, which loads no torch, "
        "but imports raflora.worker.trainer.model.adapter.load > torch (worker/trainer/model/adapter.py:2)"
    ]


def test_a_trainer_that_reaches_grpc_is_caught() -> None:
    trainer = parse("worker/trainer/process.py", "from raflora.common.transport.channel import Tls\n")
    channel = parse("common/transport/channel.py", "import grpc\n")
    [breach] = rules.worker_breaches([trainer, channel])
    assert "the trainer process, which speaks no gRPC" in breach.sentence


def test_a_lazy_import_does_not_count_at_the_start_but_an_eager_one_does() -> None:
    demo = parse("cli/one_machine/demo.py", "import torch\n")
    lazy = parse("cli/main.py", "def f():\n    import raflora.cli.one_machine.demo\n")
    eager = parse("cli/main.py", "import raflora.cli.one_machine.demo\n")
    assert not _sentences(rules.start_breaches("cli/main.py", [lazy, demo], rules.HEAVY))
    assert _sentences(rules.start_breaches("cli/main.py", [eager, demo], rules.HEAVY)) == [
        "cli/main.py:1: loads raflora.cli.one_machine.demo > torch (cli/one_machine/demo.py:1) when it is imported"
    ]


@pytest.mark.parametrize(
    "line", ["import time", "import random", "import logging", "import numpy", "from raflora.common.errors import E"]
)
def test_an_impure_state_machine_is_caught(line: str) -> None:
    planted = parse("coordinator/federation/step.py", line)
    assert len(_sentences(rules.purity_breaches([planted]))) == 1


def test_a_pure_state_machine_is_allowed() -> None:
    text = "import hashlib\nfrom dataclasses import replace\nfrom raflora.coordinator.federation.state import State\n"
    step = parse("coordinator/federation/step.py", text)
    state = parse("coordinator/federation/state.py", "")
    assert not _sentences(rules.purity_breaches([step, state]))


def test_a_state_machine_is_as_pure_as_the_errors_that_it_imports() -> None:
    step = parse("coordinator/federation/step.py", "from raflora.common.errors import WrongRank\n")
    errors = parse("common/errors.py", "import logging\n")
    assert _sentences(rules.purity_breaches([step, errors])) == [
        "coordinator/federation/step.py:1: the state machine must not import "
        "raflora.common.errors.WrongRank > logging (common/errors.py:1)"
    ]


def test_a_name_without_the_package_is_caught() -> None:
    planted = parse("cli/run/worker.py", "from worker.run import work\n")
    assert _sentences(rules.old_name_breaches([planted])) == [
        "cli/run/worker.py:1: worker.run.work is imported as raflora.worker.run.work"
    ]


def test_a_cycle_is_caught_even_if_one_import_is_inside_a_function() -> None:
    a = parse("common/a.py", "from raflora.common.b import x\n")
    b = parse("common/b.py", "from raflora.common import c\n")
    c = parse("common/c.py", "def f():\n    import raflora.common.a\n")
    [breach] = rules.circle_breaches([a, b, c])
    assert "a circle of imports" in breach.sentence
    assert {f"raflora.common.{name}" for name in "abc"} <= set(breach.sentence.split(": ")[1].split(" > "))
    assert not _sentences(rules.circle_breaches([a, b]))


def test_folders_that_import_each_other_are_caught_without_a_cycle_of_files() -> None:
    down = parse("worker/a/one.py", "from raflora.worker.b.one import x\n")
    up = parse("worker/b/two.py", "from raflora.worker.a.one import y\n")
    low = parse("worker/b/one.py", "")
    assert len(_sentences(rules.upward_breaches([down, up, low], "worker/"))) == 1
    assert not _sentences(rules.upward_breaches([down, low], "worker/"))


def test_a_trainer_that_imports_the_agent_is_caught() -> None:
    planted = parse("worker/trainer/process.py", "from raflora.worker.agent.messages import Task\n")
    assert len(_sentences(rules.worker_breaches([planted]))) == 1


@pytest.mark.parametrize(
    "line",
    [
        "site.worker.client.submit_evaluation(found)",
        "to_thread(budget.charge, entry)",
        "from raflora.worker.agent.transport.uploads import send",
    ],
)
def test_a_task_kind_that_sends_or_spends_is_caught(line: str) -> None:
    assert len(_sentences(rules.sending_breaches([parse("worker/agent/tasks/leakage.py", line)]))) == 1
    assert not _sentences(rules.sending_breaches([parse("worker/agent/tasks/runner.py", line)]))


def test_two_assignments_on_a_line_are_caught_unless_they_depend_on_each_other() -> None:
    planted = parse("common/a.py", "a, b = 1, 2\na, b = b, a\na, b = pair\n")
    assert [breach.line for breach in rules.assignment_breaches([planted])] == [1]


def test_arithmetic_on_the_step_size_is_caught_outside_the_recipe() -> None:
    text = "a = 2 * task.plan.muon_step\nmuon_step /= 2\nb = planned_step(plan) / 2\nc = 2 if plan.muon_step else 1\n"
    assert sorted(breach.line for breach in rules.step_size_breaches([parse("worker/a.py", text)])) == [1, 2, 3]
    assert not _sentences(rules.step_size_breaches([parse("common/recipe/a.py", text)]))


def test_peft_keys_elsewhere_are_caught_in_f_strings_too() -> None:
    text = f'x = "{rules.PEFT_KEY_PREFIX}.lora_A"\ny = f"{rules.PEFT_KEY_PREFIX}.{{x}}"\n'
    assert [b.line for b in rules.peft_key_breaches([parse("worker/trainer/model/adapter.py", text)])] == [1, 2]
    assert not _sentences(rules.peft_key_breaches([parse("worker/adapter_files/peft_format.py", text)]))


@pytest.mark.parametrize("line", ["os.environ['X']", "os.getenv('X')", "from os import environ"])
def test_reading_the_environment_is_caught(line: str) -> None:
    assert [b.line for b in rules.environment_breaches([parse("cli/main.py", f"import os\n{line}\n")])] == [2]
    assert not _sentences(rules.environment_breaches([parse("common/settings.py", f"import os\n{line}\n")]))


@pytest.mark.parametrize(
    "line",
    [
        "import pickle",
        "from pickle import loads",
        "torch.load('x')",
        "from torch import load",
        "f(trust_remote_code=True)",
        "f(trust_remote_code=flag)",
        "numpy.load('x', allow_pickle=True)",
    ],
)
def test_executing_data_as_code_is_caught(line: str) -> None:
    assert len(_sentences(rules.unsafe_breaches([parse("worker/trainer/model/adapter.py", line)]))) == 1


def test_an_explicit_no_to_remote_code_is_allowed() -> None:
    assert not _sentences(
        rules.unsafe_breaches([parse("worker/trainer/model/adapter.py", "f(trust_remote_code=False)")])
    )


def test_long_functions_are_caught() -> None:
    long_function = parse("common/b.py", "async def f():\n" + "    x = 1\n" * rules.MAX_FUNCTION_LINES)
    short = parse("common/c.py", "def f():\n" + "    x = 1\n" * (rules.MAX_FUNCTION_LINES - 1))
    assert _sentences(rules.length_breaches([long_function, short])) == [
        "common/b.py:1: f has 61 lines; at most 60 are allowed",
    ]


def test_the_optimizers_name_selects_no_other_rule() -> None:
    """Any other decision of a recipe has a field of its own in Recipe or Defaults."""
    optimizer = "worker/trainer/optim/", "worker/trainer/self_test/", "worker/agent/personalization/"
    memory = "cli/planning/", "worker/device/footprint.py", "worker/agent/profiling/", "worker/trainer/dry_run.py"
    wire = (
        "common/lora/training_plan.py",
        "coordinator/manifest.py",
        "coordinator/servicers/",
    )
    wire += "worker/agent/messages.py", "worker/agent/transport/", "worker/agent/guard/validation.py"
    wire += "worker/agent/secure_aggregation/participant.py", "worker/trainer_protocol.py"
    root = Path(__file__).parents[1]
    files = (
        file
        for name in ("cli", "common", "coordinator", "simulation", "worker")
        for file in (root / name).rglob("*.py")
    )
    readers = [str(file.relative_to(root)) for file in files if "uses_adapter_muon" in file.read_text()]
    assert [name for name in readers if not name.startswith(optimizer + memory + wire)] == []


def test_a_file_without_a_docstring_is_caught() -> None:
    assert [b.line for b in rules.docstring_breaches([parse("common/a.py", "x = 1\n")])] == [1]
