"""The handshake response, from the operator's settings to the values that the worker reads."""

from pathlib import Path
from typing import Any

import pytest
from coordinators import config_of
from pydantic import ValidationError

from raflora.coordinator.config import MAX_RANK_LEVELS, RanksConfig
from raflora.coordinator.servicers.handshake import handshake_response
from raflora.worker.agent.guard import validation
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.transport.wire_messages import handshake_result_of


def welcomed(folder: Path, **changes: Any) -> HandshakeResult:
    """Return the handshake result as a worker decodes and validates it."""
    handshake = handshake_result_of(handshake_response(config_of(folder, **changes), "ab" * 32))
    validation.check_handshake(handshake)
    return handshake


@pytest.mark.parametrize("policy", ["cycle", "hardware"])
def test_rank_levels_and_memory_share_are_sent(tmp_path: Path, policy: str) -> None:
    handshake = welcomed(tmp_path, ranks__policy=policy, ranks__levels=[8, 2, 2], ranks__memory_share=0.5)
    assert (handshake.rank_levels, handshake.memory_share) == ((2, 8), 0.5)
    assert handshake.model.base_model_digest == "ab" * 32


def test_a_policy_without_levels_sends_none(tmp_path: Path) -> None:
    handshake = welcomed(tmp_path)
    assert (handshake.rank_levels, handshake.memory_share) == ((), 0.9)


def test_the_coordinator_accepts_no_more_levels_than_workers_do() -> None:
    assert validation.MAX_RANK_LEVELS == MAX_RANK_LEVELS
    levels = tuple(range(1, MAX_RANK_LEVELS + 2))
    assert RanksConfig(policy="cycle", levels=levels[1:]).levels == levels[1:]  # type: ignore[arg-type]
    with pytest.raises(ValidationError, match="65 different levels; workers accept at most 64"):
        RanksConfig(policy="cycle", levels=levels)  # type: ignore[arg-type]
