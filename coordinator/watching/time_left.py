"""The time until every site has its own model: the rounds, the scoring of answers, and the sites' fine-tuning. Pure.

The coordinator times only training, so what follows the last round is counted in trained records. That is rough, and
`raflora plan --data` measures it instead.
"""

from collections.abc import Mapping
from dataclasses import replace

from raflora.common.recipe.chat import has_local_pass
from raflora.common.tasks import task_spec
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.state import Client, State
from raflora.coordinator.federation.transitions.audits import is_scorer
from raflora.coordinator.manifest import Manifest, recipe_of
from raflora.coordinator.watching.participation import Pace, pace_of, passes_in

_RECORDS_PER_ANSWER = 4.0  # that are trained in the time in which one answer is generated
_RECORDS_PER_TEST = 1 / 3  # likewise for a forward pass
_FINE_TUNING_PASSES = 2
_LOCAL_PASS_RECORDS = 1024  # from which a local pass is a single one
_SCORED_MODELS = 2  # the best and the initial adapter
_COMPARED_MODELS = 3  # the base model, the global adapter and the site's own
_MAX_COMPARED = 200  # test records
_SHOWN_PROMPTS = 20  # on a site's page of answers
_MEASURED_ROUNDS = 5


def time_left(state: State, config: CoordinatorConfig, manifest: Manifest, now: float) -> Pace | None:
    """Return the pace with what follows the last round. None before round 1 has ended, and while nothing is open."""
    pace = Pace(0.0, "") if state.is_scoring else pace_of(state, now)
    if pace is None or state.open is None:
        return None
    sites = [(state.clients[name], seconds) for name, seconds in _seconds_per_record(state, manifest).items()]
    sites = [(client, seconds) for client, seconds in sites if client.is_active]
    scoring = max((seconds * _scoring_records(state, config, client) for client, seconds in sites), default=0.0)
    scoring = max(0.0, scoring - (now - state.open.opened_at) * state.is_scoring)
    after = scoring + max((seconds * _own_model_records(config, client) for client, seconds in sites), default=0.0)
    return replace(pace, seconds_left=pace.seconds_left + after, after_rounds_seconds=after)


def _seconds_per_record(state: State, manifest: Manifest) -> Mapping[str, float]:
    """Return each site's training time per record in its latest round."""
    found = {}
    for record in state.history[-_MEASURED_ROUNDS:]:
        passes = passes_in(record, state, manifest)
        for each in record.contributions:
            if records := passes[each.client_id] * state.clients[each.client_id].profile.num_examples:
                found[each.client_id] = each.update.training_seconds / records
    return found


def _scoring_records(state: State, config: CoordinatorConfig, client: Client) -> float:
    answers = min(client.profile.num_eval_examples, config.evaluation.scored_answers)
    return _SCORED_MODELS * answers * _RECORDS_PER_ANSWER * is_scorer(state, client)


def _own_model_records(config: CoordinatorConfig, client: Client) -> float:
    task = config.model.task
    records = client.profile.num_examples
    trained = _FINE_TUNING_PASSES * records
    if has_local_pass(task, recipe_of(config)):
        trained = min(trained, max(records, _LOCAL_PASS_RECORDS))
    tests = min(client.profile.num_eval_examples, _MAX_COMPARED)
    answers = (tests + min(tests, _SHOWN_PROMPTS)) * task_spec(task).writes_answers
    return trained + _COMPARED_MODELS * (tests * _RECORDS_PER_TEST + answers * _RECORDS_PER_ANSWER)
