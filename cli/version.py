"""`raflora version`."""

from raflora.common.version import software_version


def show_version() -> None:
    """Print the version."""
    print(software_version())
