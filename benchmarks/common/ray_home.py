"""A home folder that keeps a local Ray cluster from contacting other hosts."""

from pathlib import Path


def ray_home(folder: Path) -> dict[str, str]:
    """Return the environment that makes Ray use this folder as the user's home, also for its token.

    Without a cluster description in that folder, the head node queries the metadata addresses of three cloud providers,
    even if usage statistics are disabled. It also reports that they are disabled, unless the report address is no URL.
    """
    (folder / "ray_bootstrap_config.yaml").write_text("{}\n", encoding="utf-8")
    return {"HOME": str(folder), "RAY_USAGE_STATS_REPORT_URL": "nowhere"}
