"""The largest secure aggregation cohort: its messages fit into one gRPC message, and no round invites more sites."""

from dataclasses import replace
from pathlib import Path

import pytest
from identities import Identities
from rounds import started

from raflora.common.secure_aggregation.crypto import SEAL_BYTES
from raflora.common.secure_aggregation.messages import Offer, Shares
from raflora.common.secure_aggregation.roster import Attempt, MaskedStep, largest_roster, room_for_keys, threshold_of
from raflora.common.secure_aggregation.shamir import SHARE_BYTES
from raflora.common.secure_aggregation.signatures import sign_offer
from raflora.common.transport.channel import MAX_MESSAGE_BYTES
from raflora.coordinator.federation.ranks import select_cohort
from raflora.coordinator.secure_aggregation.relay import MaskedTask, RelayedMessage
from raflora.coordinator.servicers.federation_messages import message_of
from raflora.v1 import federation_pb2 as pb


@pytest.mark.parametrize("num_ranks", [1, 6, 64])
def test_the_messages_of_the_largest_cohort_fit_into_one_grpc_message(tmp_path: Path, num_ranks: int) -> None:
    name = "c" * 50
    members = largest_roster(num_ranks)
    tls_credentials = Identities(tmp_path / "authority").worker(name)
    assert tls_credentials.certificate is not None
    assert tls_credentials.key is not None
    offer = Offer(bytes(32), bytes(32), 10**9, 1 / 3, "f" * 64)
    keys = sign_offer(offer, Attempt("f" * 64, 1, 1), name, tls_credentials.certificate, tls_credentials.key).to_bytes()
    assert len(keys) < room_for_keys(members, num_ranks)

    sealed = bytes((1 + num_ranks) * SHARE_BYTES + SEAL_BYTES)
    letter = RelayedMessage(name, 4096, bytes(room_for_keys(members, num_ranks)), sealed, has_arrived=True)
    signers = threshold_of(members)  # the consistency round ends with this many signatures
    letters = (replace(letter, confirmation=bytes(72)),) * signers + (letter,) * (members - signers)
    task = pb.Task(masked=message_of(MaskedTask(MaskedStep.OPEN, 3, letters)))
    assert 0.7 * MAX_MESSAGE_BYTES < task.ByteSize() < MAX_MESSAGE_BYTES - 10_000, "the rest of the task needs room too"

    answer = Shares({f"{number:050}": sealed for number in range(members)}, (bytes(32),) * num_ranks)
    assert len(answer.to_bytes()) < MAX_MESSAGE_BYTES - 10_000


def test_only_secure_aggregation_limits_the_cohort_size() -> None:
    known = next(iter(started().clients.values()))
    clients = tuple(replace(known, client_id=f"{number}", rank=1 + number % 4) for number in range(3000))
    rules = started(masks_updates=True).known_rules
    assert len(select_cohort(rules, clients, 1, 1)) == largest_roster(4) < 3000
    assert len(select_cohort(replace(rules, masks_updates=False), clients, 1, 1)) == 3000
