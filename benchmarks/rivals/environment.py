"""A separate virtual environment for the compared packages, whose requirements conflict with raFLoRA's.

The environment is created from `requirements.txt` on first use. Packages that fail to install are reported and skipped.
"""

import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

_HERE = Path(__file__).parent
REQUIREMENTS = _HERE / "requirements.txt"
FOLDER = _HERE.parent.parent / ".venv-rivals"
_SECONDS = 1800.0
_INSTALLED = "installed.txt"  # the requirements that the environment was created from

# The import name of each required package.
PACKAGES = {"flwr": "flwr", "nvflare": "nvflare", "chorus-fl": "chorus", "torch": "torch", "ray": "ray", "pfl": "pfl"}


@dataclass(frozen=True)
class Rivals:
    """The location of the environment and the packages installed in it."""

    folder: Path
    versions: dict[str, str]  # by package; those that are missing are not in it
    complaints: tuple[str, ...] = ()  # the reasons for missing packages

    @property
    def programs(self) -> Path:
        """The folder of the environment's executables."""
        return self.folder / "bin"

    @property
    def python(self) -> Path:
        """The environment's Python interpreter."""
        return self.program("python")

    def program(self, name: str) -> Path:
        """Return the path of an executable."""
        return self.programs / name

    def why_not(self, *packages: str) -> str:
        """Return the reason why these packages are unavailable, or an empty string if all are installed."""
        absent = [package for package in packages if package not in self.versions]
        return f"{', '.join(absent)} could not be installed: {'; '.join(self.complaints)}" if absent else ""


def requirements() -> dict[str, str]:
    """The pinned version of each package, in the order of the file."""
    lines = [line.partition("#")[0].strip() for line in REQUIREMENTS.read_text(encoding="utf-8").splitlines()]
    return dict(line.split("==", 1) for line in lines if line)


def prepare(say: Callable[[str], None], folder: Path = FOLDER) -> Rivals:
    """Return the environment, and create it if it is missing or its pins changed. `say` reports slow steps."""
    mark = folder / _INSTALLED
    wanted = REQUIREMENTS.read_text(encoding="utf-8")
    complaints: list[str] = []
    if not mark.exists() or mark.read_text(encoding="utf-8") != wanted:
        say(f"Making {folder.name} for Flower, NVIDIA FLARE, chorus and pfl-research (some minutes, once).")
        complaints = _install(folder, say)
        if not complaints:
            mark.write_text(wanted, encoding="utf-8")
    return Rivals(folder, _versions(folder), tuple(complaints))


def _install(folder: Path, say: Callable[[str], None]) -> list[str]:
    """Install the packages one by one, so that a failure affects only one, and return the failures."""
    if complaint := _run((sys.executable, "-m", "venv", str(folder))):
        return [complaint]
    complaints = []
    pip = (str(folder / "bin" / "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
    for package, version in requirements().items():
        say(f"{package} {version}")
        if complaint := _run((*pip, f"{package}=={version}")):
            complaints.append(f"{package} {version}: {complaint}")
    return complaints


def _run(command: tuple[str, ...]) -> str:
    """Run a command and return the last line of its error output, or an empty string on success."""
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        return f"not done after {_SECONDS:g} s"
    said = [line for line in done.stderr.splitlines() if line.strip()]
    return "" if done.returncode == 0 else (said[-1] if said else f"exit status {done.returncode}")


def _versions(folder: Path) -> dict[str, str]:
    """Return the versions of the required packages that are installed."""
    python = folder / "bin" / "python"
    if not python.exists():
        return {}
    listing = subprocess.run(
        (str(python), "-m", "pip", "list", "--format", "freeze", "--disable-pip-version-check"),
        capture_output=True,
        text=True,
        timeout=_SECONDS,
        check=False,
    )
    known = dict(line.lower().split("==", 1) for line in listing.stdout.splitlines() if "==" in line)
    return {package: known[package] for package in PACKAGES if package in known}
