"""Comparing release versions."""

import pytest

from raflora.common.version import is_older


@pytest.mark.parametrize(
    ("version", "than", "expected"),
    [
        ("0.1.0", "0.2.0", True),
        ("0.9.0", "0.10.0", True),
        ("0.2.0", "0.2.0", False),
        ("0.3.0", "0.2.9", False),
        ("0.2.0rc1", "0.2.1", True),
        ("0+source", "0.2.0", False),
        ("", "0.2.0", False),
        ("0.1.0", "0+source", False),
    ],
)
def test_only_a_release_can_be_older_than_another(version: str, than: str, expected: bool) -> None:
    assert is_older(version, than) is expected
