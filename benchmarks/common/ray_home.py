"""A home folder for a Ray cluster that stays on this machine."""

from pathlib import Path


def ray_home(folder: Path) -> dict[str, str]:
    """The environment with which Ray takes this folder for the user's; its token goes there, too.

    A head that finds no description of its cluster there asks the metadata addresses of three clouds where it runs,
    even with usage statistics off; and that they are off it reports to its makers, unless their address is no URL.
    """
    (folder / "ray_bootstrap_config.yaml").write_text("{}\n", encoding="utf-8")
    return {"HOME": str(folder), "RAY_USAGE_STATS_REPORT_URL": "nowhere"}
