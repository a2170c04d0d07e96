"""Why a federation that asks for a final score of generated answers does not get one. Pure."""

from raflora.common.lora.head_statistics import MIN_CLASS_RECORDS
from raflora.coordinator.federation.state import Client, State
from raflora.coordinator.federation.transitions.scoring import is_scorer
from raflora.coordinator.watching.participation_words import named_sites


def scoring_obstacle(state: State) -> str:
    """Return why the sites that have joined cannot score the answers, with a remedy. Empty if they can."""
    rules = state.known_rules
    sites = list(state.enrolled_to_train)
    if not (rules.scores_answers and sites) or rules.stopping.is_central:
        return ""
    scorers = [site for site in sites if is_scorer(state, site)]
    others = [site for site in sites if site not in scorers]
    num_organizations = len({site.profile.organisation or site.client_id for site in scorers})
    needed = rules.min_organisations if rules.masks_updates and rules.sums_reports else 1
    if num_organizations >= max(1, needed) or not others:
        return ""
    found = f"a secure sum needs {needed} organizations, and only {num_organizations} can score them"
    return f"{found if scorers else 'no site can score them'}. {' '.join(_remedies(state, others))}"


def _remedies(state: State, sites: list[Client]) -> list[str]:
    """A site does not say why it offers no score, but its number of test records may show it."""
    small = {site.client_id for site in sites if 0 < site.profile.num_eval_examples < MIN_CLASS_RECORDS}
    found = []
    if small:
        remedy = "" if state.has_finished else ": restart the worker there with `--set data.test=NEW_RECORDS`"
        found.append(f"There are fewer than {MIN_CLASS_RECORDS} test records at {named_sites(state, small)}{remedy}.")
    if rest := {site.client_id for site in sites} - small:
        found.append(
            f"At {named_sites(state, rest)}, the test records are too few or have no answers, or "
            "`policy.may_send_answer_scores` is off."
        )
    if state.has_finished:  # the scoring is not repeated
        found.append("A site can score answers by itself with `raflora predict STATE_DIR NEW_RECORDS`.")
    return found
