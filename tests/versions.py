"""Test the dependency bounds of pyproject.toml: python tests/versions.py [oldest|newest|old-gpu ...]

Each gets a fresh environment, such as .venv-oldest, where the model and training tests and a federation run.

    oldest    every library at its lower bound, with the pinned torch
    newest    the newest that pip finds, including torch, as an installation without constraints.txt gets them
    old-gpu   the pinned libraries, with the torch that sites with CUDA 12.6 are advised to install
"""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from raflora.worker.device.hardware import CUDA_12_TORCH_VERSION

ROOT = Path(__file__).resolve().parent.parent
EXTRAS = ("worker", "demo", "quantized", "speech")
TESTED = (
    "tests/unit/test_model_families.py",
    "tests/unit/test_causal_training.py",
    "tests/unit/test_worker_training.py",
    "tests/unit/test_model_memory.py",
    "tests/unit/test_export_kinds.py",
    "tests/unit/test_task_conformance.py",
    "tests/integration/test_federated_trainer.py",
    "tests/integration/test_federation.py",
)
OLD_WARNINGS = ("_check_is_size", "MatMul8bitLt")  # of the oldest bitsandbytes beside the pinned torch
_LOWEST = re.compile(r"(?P<name>[A-Za-z0-9._-]+)(\[[a-z,]+\])?>=(?P<version>[0-9.]+)")


def main(ends: list[str]) -> int:
    """Tries each end, also after one has failed."""
    failed = [end for end in ends or ["oldest", "newest", "old-gpu"] if not tried(end)]
    print(f"failed: {', '.join(failed)}" if failed else "all work")
    return len(failed)


def tried(end: str) -> bool:
    """Whether everything that is tried works with these libraries."""
    home = ROOT / f".venv-{end}"
    shutil.rmtree(home, ignore_errors=True)
    subprocess.run([sys.executable, "-m", "venv", home], check=True)
    python = str(home / "bin/python")
    bounds = home / "bounds.txt"
    bounds.write_text("\n".join(constraints_of(end)))
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--constraint", str(bounds)]
    subprocess.run([*pip, "torch"], check=True)
    tools = [pinned(name) for name in ("pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "hypothesis")]
    subprocess.run([*pip, "--editable", f"{ROOT}[{','.join(EXTRAS)}]", *tools], check=True)
    subprocess.run([python, "-m", "pip", "list", "--format=freeze"], check=True)
    ignored = (part for warning in OLD_WARNINGS for part in ("-W", f"ignore:{warning}"))
    commands = (
        [python, "-m", "pytest", "-q", "-n", "0", *ignored, *(name for name in TESTED if (ROOT / name).exists())],
        [str(home / "bin/raflora"), "demo", "--rounds", "1", "--no-comparison", "--out", str(home / "demo")],
    )
    return all([subprocess.run(command, cwd=ROOT, check=False).returncode == 0 for command in commands])


def constraints_of(end: str) -> list[str]:
    """The versions that pip must take."""
    others = [line for line in pins() if not line.startswith("torch==")]
    return {
        "oldest": [pinned("torch"), *lowest()],
        "newest": [],
        "old-gpu": [f"torch=={CUDA_12_TORCH_VERSION}", *others],
    }[end]


def lowest() -> list[str]:
    """Every library that is asked for, at its lower bound."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    wanted = [*project["dependencies"], *(line for name in EXTRAS for line in project["optional-dependencies"][name])]
    found = [match for line in wanted if (match := _LOWEST.match(line)) and match["name"] != "torch"]
    # If an extra repeats a dependency, it requires a later version, so the last entry wins.
    return [f"{name}=={version}" for name, version in {match["name"]: match["version"] for match in found}.items()]


def pinned(name: str) -> str:
    """As constraints.txt has it."""
    return next(line for line in pins() if line.startswith(f"{name}=="))


def pins() -> list[str]:
    """The lines of constraints.txt."""
    return (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
