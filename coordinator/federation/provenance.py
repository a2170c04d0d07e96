"""Whose data a round's adapter holds, through updates or an exchange of statistics, and how they were protected."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, replace

from raflora.common.reports.clearance import clearance_in
from raflora.common.reports.protection import PrivacyRecord, SiteRecord
from raflora.coordinator.federation.claims import PrivacyClaim
from raflora.coordinator.federation.rounds import Audit
from raflora.coordinator.federation.state import Membership, State


def updates_in(state: State, number: int) -> Mapping[str, int]:
    """Return each client's number of updates in a round's adapter."""
    return Counter(c.client_id for each in state.lineage_of(number) for c in state.history[each - 1].contributions)


def site_claims(state: State) -> list[PrivacyClaim | None]:
    """Return the claim of each site that trains or whose data the global adapter holds. Empty if no site makes one."""
    if not any(client.profile.privacy for client in state.clients.values()):
        return []
    names = {site.client_id for site in state.enrolled_to_train}.union(state.adapter_claims)
    return [state.claim_of(state.clients[name]) for name in sorted(names)]


def may_return_to(state: State, number: int) -> bool:
    """Return whether a rollback to this round would bring back no data that a retraining has left behind."""
    return all(
        number > each.after_round or number == each.to_round or number in state.lineage_of(each.to_round)
        for each in state.retrainings
    )


def audit_of(state: State, number: int) -> Audit | None:
    """Return the leakage test of a round's adapter that covers the most sites, if any covers one."""
    found = (audit for audit in reversed(state.audits) if audit.round == number and audit.tested)
    return max(found, key=lambda audit: len(audit.tested), default=None)


def privacy_record(state: State, number: int) -> PrivacyRecord:
    """Return the record of a round's adapter, with every site whose data it holds or that has withdrawn."""
    updates = updates_in(state, number)
    exchanged = state.statistics_in(number)
    in_bases = exchanged if state.known_rules.has_data_bases else frozenset()
    in_head = exchanged - in_bases
    claims = state.claims_in(number)
    audit = audit_of(state, number)
    sites = []
    tested = set(audit.tested if audit else ())
    for name, client in sorted(state.clients.items()):
        has_withdrawn = client.membership is Membership.WITHDRAWN
        budget = asdict(claim) if (claim := claims.get(name)) else {}
        if name in claims or has_withdrawn:
            site = SiteRecord(name, updates.get(name, 0), name in in_head, has_withdrawn, name in tested, **budget)
            clearance = clearance_in(client.clearances, number)
            sites.append(replace(site, is_in_bases=name in in_bases, clearance=clearance))
    return PrivacyRecord(tuple(sites), audit.values if audit else ())
