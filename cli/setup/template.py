"""`raflora template`: prints the deployment files that are installed with the package."""

from pathlib import Path

from raflora.common.errors import ConfigError

_GROUPS = ("edge", "hospital", "kubernetes")
_FOLDERS = (Path(__file__).parents[1] / "examples", Path(__file__).resolve().parents[2] / "examples")  # wheel, clone


def template(name: str = "", /) -> None:
    """Print a systemd unit, Kubernetes manifest or proxy configuration.

    Without a name, list the templates.

    Args:
        name: The template, such as edge/raflora-worker.service.
    """
    folder = next(folder for folder in _FOLDERS if folder.is_dir())
    names = [f"{group}/{path.name}" for group in _GROUPS for path in sorted((folder / group).glob("*.*"))]
    if not name:
        print(*names, sep="\n")
    elif name in names:
        print((folder / name).read_text(encoding="utf-8"), end="")
    else:
        raise ConfigError(f"raflora template {name}: there is no such template; `raflora template` lists them")
