"""What earlier releases of the coordinator stored, in today's form, and the oldest worker that it still serves.

Everything here applies on reading. No journal or manifest is rewritten, since sites key their privacy protections by
the manifest's digest.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raflora.common.recipe.versions import FOURTH
from raflora.common.reports import answer_scores
from raflora.common.reports.answer_scores import EXACT_MATCH, FIELD_F1, ROUGE_L, STOPPED, VALID_JSON, AnswerScore
from raflora.common.reports.sums import LEAKAGE
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.coordinator.federation.events import Event, RoundOpened
from raflora.coordinator.federation.rounds import FIRST_REQUESTED_ATTEMPT, Contribution, Kind, OpenRound, RoundRecord
from raflora.coordinator.federation.small_sites import rounds_covered
from raflora.coordinator.federation.state import State

OLDEST_WORKER = "0.11.0"

# Settings that older manifests lack. They are omitted at these values, so that an older federation keeps its digest.
OMITTED_SETTINGS: Mapping[tuple[str, str], Any] = {
    ("model", "prefer_chat"): False,
    ("adapter", "download"): "slice",
    ("adapter", "remainder"): "coarse",
    ("adapter", "transfer"): "values",
    ("adapter", "core"): False,
    ("adapter", "head"): "trained",
    ("rounds", "passes"): None,
    ("training", "recipe"): "auto",
    ("training", "optimizer"): "adamw",
    ("training", "core_optimizer"): "adamw",
    ("training", "drift_correction"): False,
    ("training", "epoch_parts"): 1,
    ("training", "freeze_token_layers"): False,
    ("training", "replay"): False,
    ("aggregation", "momentum"): 0.0,
    ("aggregation", "masked"): False,
    ("aggregation", "secure_reports"): False,
    ("aggregation", "step_weights"): False,
    ("aggregation", "epsilon"): None,
    ("aggregation", "private_step"): "normalized",
    ("aggregation", "min_organisations"): MIN_ORGANISATIONS,
    ("aggregation", "max_change"): None,
}
OMITTED_OF_WARM_START = ("chat_template", "is_reference")  # likewise, if they are unset

# The settings of input moments, basis sketches and the rule for few records. Stored files may have them.
_RETIRED_SETTINGS = {"adapter": ("core_merge", "bases"), "aggregation": ("wide_cores",), "rounds": ("adapt_to_size",)}
_FEW_RECORDS = re.compile(r',"few_records":(null|\d+)')  # the rule's threshold, in `Planning`
_RETIRED_OF_REPORT = ("lacks_moments", "updates_without_moments")
_EARLIER_RECIPES = ("", "1", "2", "3")  # they are read as recipe 4


@dataclass(frozen=True)
class Retired:
    """What a stored manifest says of rules that are gone."""

    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)  # by section, for the manifest's digest
    has_data_bases: bool = False  # the sites may have sent basis sketches
    has_parts: bool = False  # moments gave recipe 4 parts of an epoch, without which a round would train on more
    lacks_replicas: bool = False  # moments ruled out the transfer of changes
    changes_uploads: bool = False  # what the sites sent under those rules cannot be merged under today's


def retired_in(manifest: Mapping[str, Any]) -> Retired:
    """Return what the JSON of a stored manifest has of them."""
    found = {name: {k: v for k, v in manifest[name].items() if k in keys} for name, keys in _RETIRED_SETTINGS.items()}
    adapter = manifest["adapter"]
    has_cores = adapter.get("core", False)
    has_muon = has_cores and manifest["training"].get("core_optimizer") == "muon"
    # Recipe 4 slows the slices of a deep model, and the words of a secure sum follow from their rate.
    is_deep = len(manifest["modules"]) > FOURTH.full_rate_layers and adapter.get("head") == "closed-form"
    is_slowed = has_muon and is_deep and manifest.get("recipe", "") in _EARLIER_RECIPES
    return Retired(
        settings={name: settings for name, settings in found.items() if settings},
        has_data_bases=has_cores and adapter.get("bases") == "data",
        has_parts=has_muon and adapter.get("core_merge") == "moments",
        lacks_replicas=has_cores and adapter.get("core_merge") == "moments",
        changes_uploads=any(found.values()) or (is_slowed and manifest["aggregation"].get("masked", False)),
    )


def current_section(name: str, content: Any) -> Any:
    """Return a section of a settings file or a manifest without the settings that are gone."""
    if not isinstance(content, dict):
        return content
    return {key: value for key, value in content.items() if key not in _RETIRED_SETTINGS[name]}


def retired_keys(settings: Mapping[str, Any]) -> list[str]:
    """Return the keys of a valid settings file that are gone."""
    return [
        f"{name}.{key}" for name, keys in _RETIRED_SETTINGS.items() for key in settings.get(name, ()) if key in keys
    ]


def current_report(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON of a round's report in today's form."""
    return {key: value for key, value in content.items() if key not in _RETIRED_OF_REPORT}


def current_json(stored: str) -> str:
    """Return the JSON of an event or a snapshot with today's fields. Inside a string, the quotes would be escaped.

    Up to 0.12.0, sites with few records had a raised learning rate, and drift correction in place of step weights and
    server momentum.
    """
    return _FEW_RECORDS.sub("", stored).replace('"has_few_records":', '"is_outdated":')


def current_event(event: Event) -> Event:
    """Return a journal's event in today's form."""
    return _with_quantity(event) if isinstance(event, RoundOpened) else event


def current_state(state: State) -> State:
    """Return a snapshot's state in today's form."""
    return state if state.open is None else replace(state, open=_with_quantity(state.open))


def may_lack_claims(state: State) -> bool:
    """Return whether a snapshot may come from a release that kept only each client's latest privacy claim."""
    assignments = state.open.assignments if state.open else ()
    has_any = any(record.claims for record in state.history) or any(each.claim for each in assignments)
    has_any = has_any or bool(state.head and state.head.claims)
    return not has_any and any(client.profile.privacy for client in state.clients.values())


def stored_scores(
    values: Sequence[float], noise_variance: float | None = None, headline: str = ""
) -> list[AnswerScore]:
    """Return `scores_from` for stored sums. Those of 0.7.0 have no baselines, and count each record for one metric."""
    if len(values) >= answer_scores.SIZE:
        return answer_scores.scores_from(values, noise_variance, headline)
    totals = dict(zip(answer_scores.PLACES, values, strict=False))
    by_metric = {name: totals[name, answer_scores.RECORDS] for name in (EXACT_MATCH, FIELD_F1, ROUGE_L)}
    counts = dict(sorted(by_metric.items(), key=lambda each: -each[1]))
    counts |= {VALID_JSON: counts[FIELD_F1], STOPPED: sum(counts.values())}
    return answer_scores.scores_of(totals, counts, noise_variance)


def own_examples(state: State, record: RoundRecord, contribution: Contribution) -> int:
    """Return an update's examples without the factor for skipped rounds, which earlier releases stored with them."""
    update = contribution.update
    if update.rounds_covered is not None:
        return update.num_examples
    return round(update.num_examples / rounds_covered(state, record.training, contribution.client_id))


def _with_quantity[Round: (RoundOpened, OpenRound)](opened: Round) -> Round:
    """Restore the quantity of a leakage test, which releases up to 0.11.0 stored only as the attempt number."""
    is_leakage_test = opened.kind is Kind.EVALUATE and opened.attempt >= FIRST_REQUESTED_ATTEMPT and not opened.quantity
    return replace(opened, quantity=LEAKAGE) if is_leakage_test else opened
