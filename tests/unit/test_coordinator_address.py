"""Validation of the coordinator address in a worker's settings."""

import pytest

from raflora.worker.config import CoordinatorAddress


@pytest.mark.parametrize("address", ["127.0.0.1:73910", "a.example.org:7070,b.example.org:70700", "[::1]:65536"])
def test_a_port_out_of_range_is_rejected(address: str) -> None:
    with pytest.raises(ValueError, match=r"there is no port .*; the highest is 65535"):
        CoordinatorAddress(address=address)


@pytest.mark.parametrize("address", ["fl.example.org:65535", "a:7070, b:7071", "[::1]:7070", "unix:/run/raflora.sock"])
def test_valid_addresses_are_kept_unchanged(address: str) -> None:
    assert CoordinatorAddress(address=address).address == address
