"""What a site that shares its noise needs in its policy, and the warnings for a site that goes on without it."""

from collections.abc import Sequence

import structlog

from raflora.common.secure_aggregation.roster import Member
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.policy_config import SitePolicy

log = structlog.get_logger()


def check_shared_noise(policy: SitePolicy, *, is_new_site: bool = False) -> None:
    """Raise PolicyRefused if a new site or the required consistency round lacks pinned keys. Otherwise warn."""
    if policy.privacy is None or not policy.privacy.shared_noise:
        return
    is_required = policy.privacy.require_consistency_round
    if policy.allowed_keys is None:
        why = "the operator can invent the other sites of a sum; list every site's own_key in policy.allowed_keys"
        if is_required or is_new_site:
            raise PolicyRefused(f"site policy: shared noise needs pinned keys, or {why}")
        log.warning("shared noise without pinned keys", why=why)
    if not is_required:
        log.warning(
            "shared noise relies on the coordinator",
            why="it can skip the consistency round; set policy.privacy.require_consistency_round = true",
        )


def check_distinct_keys(policy: SitePolicy, members: Sequence[Member]) -> None:
    """Raise PolicyRefused if a pinned key stands for several members, on all of whose noise this site would rely."""
    is_pinned = policy.privacy is not None and policy.privacy.shared_noise and policy.allowed_keys is not None
    if is_pinned and len({member.key_digest for member in members}) < len(members):
        raise PolicyRefused("site policy: two members of a sum with shared noise have the same key")


def warn_of_unconfirmed_sum(member: Member) -> None:
    """Warn a site that shares its noise of a sum without the consistency round."""
    effect = "adds the whole noise" if member.needs_confirmation else "relies on the coordinator"
    log.warning(
        f"this sum has no consistency round, so this site {effect}",
        why="the coordinator or a member does not offer it, or the federation has no certificates",
    )
