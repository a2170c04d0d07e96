"""The command line starts fast: a command imports only what it needs."""

import subprocess
import sys

import pytest
from canned_coordinator import Canned, serving

pytestmark = pytest.mark.search

HEAVY = {"torch", "transformers", "peft", "datasets", "sqlalchemy", "accelerate"}
PROBE = """
import sys
from raflora.cli.main import main
code = main(sys.argv[1:])
print("imported:", *sorted({name.partition(".")[0] for name in sys.modules}))
sys.exit(code)
"""


@pytest.mark.parametrize("arguments", [["status"], ["rounds"], ["clients"], ["health"], ["pause"]])
def test_an_observer_imports_no_torch_and_no_sql(arguments: list[str]) -> None:
    with serving(Canned()) as address:
        ended = subprocess.run(
            [sys.executable, "-c", PROBE, *arguments, "--coordinator", address],
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
    assert ended.returncode == 0, ended.stderr
    imported = set(ended.stdout.splitlines()[-1].split())
    assert "grpc" in imported
    assert not imported & HEAVY


def test_a_command_that_loaded_triton_ends_with_its_own_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """Triton lists the objects that were not collected at the exit."""
    monkeypatch.delenv("PYTHONPATH")  # without the tests' own startup file
    script = f"import importlib.util\nif importlib.util.find_spec('triton'): import triton\n{PROBE}"
    command = [sys.executable, "-c", script, "no-such-command"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ended.returncode == 2
    assert ended.stderr.endswith("lists the commands.\n")
