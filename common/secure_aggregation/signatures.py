"""Authentication of secure aggregation keys: each member signs its key offer with its certificate's private key.

In the consistency round, it signs the list of arrivals with the same key.
Without certificates, offers are unsigned and each client counts as its own organization.
"""

import json
import time
from collections.abc import Callable, Collection
from dataclasses import replace

from raflora.common.auth.certificates import Certificate, check_dates, check_issued, check_signed, sign_content
from raflora.common.errors import InvalidRequest, NotAuthenticated
from raflora.common.secure_aggregation.messages import Offer
from raflora.common.secure_aggregation.roster import Attempt, Roster


def sign_offer(offer: Offer, attempt: Attempt, client_id: str, certificate: bytes, key: bytes) -> Offer:
    """Return the offer with the member's certificate and signature attached."""
    signature = sign_content(key, _content(offer, attempt, client_id))
    return replace(offer, certificate=certificate.decode(), signature=signature)


def signer_of(
    offer: Offer,
    attempt: Attempt,
    client_id: str,
    authority: bytes | None = None,
    *,
    clock: Callable[[], float] | None = time.time,
) -> Certificate | None:
    """Verify an offer and return its signer's certificate, or None if the offer is unsigned.

    Raises InvalidRequest if the signature, the name, the CA or the certificate's dates are wrong. If `authority` is
    None, any CA is accepted. `clock` is None once the roster is fixed, so that no expiry ends a sum that has begun.
    """
    if not offer.certificate:
        return None
    certificate = offer.certificate.encode()
    try:
        if authority is not None:
            check_issued(certificate, authority)
        signer = check_signed(certificate, offer.signature, _content(offer, attempt, client_id))
        if clock is not None:
            check_dates(signer, clock())
    except NotAuthenticated as error:
        raise InvalidRequest(f"secure aggregation: the keys of {client_id!r}: {error}") from None
    if signer.subject.name != client_id:
        raise InvalidRequest(f"secure aggregation: the keys of {client_id!r} are signed by {signer.subject}")
    return signer


def sign_arrivals(roster: Roster, arrived: Collection[str], key: bytes) -> bytes:
    """Return a member's confirmation: its signature of the list of members whose vectors arrived."""
    return sign_content(key, _arrivals(roster, arrived))


def has_confirmed(offer: Offer, confirmation: bytes, roster: Roster, arrived: Collection[str]) -> bool:
    """Return whether the signer of this offer has confirmed exactly this list for this roster."""
    try:
        check_signed(offer.certificate.encode(), confirmation, _arrivals(roster, arrived))
    except NotAuthenticated:
        return False
    return True


def _arrivals(roster: Roster, arrived: Collection[str]) -> bytes:
    return f"raflora arrivals {roster.digest.hex()} {json.dumps(sorted(arrived))}".encode()


def _content(offer: Offer, attempt: Attempt, client_id: str) -> bytes:
    sum_of = (attempt.manifest_digest, attempt.round, attempt.attempt, client_id)
    lacks = (name for name, has in (("without cores", offer.has_cores), ("without loss", offer.has_loss)) if not has)
    terms = (offer.num_examples, offer.scaling, offer.plan, *lacks)
    noise = f" noise {offer.noise} {offer.shares_noise}" if offer.noise else ""
    return f"raflora masked sum {sum_of} {terms} {offer.channel_key.hex()} {offer.mask_key.hex()}{noise}".encode()
