"""Generation of a worker's settings file from a join token and a data file, after the user confirms a summary."""

import asyncio
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from cyclopts import Parameter
from cyclopts.types import UInt16
from cyclopts.validators import Number

from raflora.cli.diagnosis.hub import require_hub
from raflora.cli.joining.consent import Summary, ask_consent
from raflora.cli.joining.data_findings import (
    MAX_LENGTH,
    counted_records,
    detected,
    outdated_by,
    sample_rows,
    temporary_copy,
)
from raflora.cli.joining.lines import Line, for_output
from raflora.cli.joining.preview import consent_settings, review_lines
from raflora.cli.joining.shared_noise import check_pinned_keys, is_new_consent
from raflora.cli.joining.worker_settings import Settings, Teaches, parse_overrides, worker_config, write_settings
from raflora.cli.planning.probe import probe
from raflora.cli.planning.probe_federation import handshake_from_coordinator
from raflora.cli.results.loading import is_namespaced_hub_id
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import check_replaceable
from raflora.cli.support.roles import settings_of
from raflora.cli.support.site_settings import flattened
from raflora.common.auth.join_token import TOKEN_PREFIX, JoinToken, parse_join_token
from raflora.common.errors import BadJoinToken, ConfigError, ProxyFailed
from raflora.common.modes import Protection, TrainedParts
from raflora.common.settings import read_toml
from raflora.common.system.durable import write_durably
from raflora.common.telemetry.logs import set_up_logs
from raflora.common.text.text_files import read_text
from raflora.common.transport import reachability
from raflora.common.transport.channel import addresses_of, proxy_of
from raflora.worker.agent.auth.certificates import pem_of
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.guard import policy, validation
from raflora.worker.agent.guard.agreed_protection import check_agreed_protection
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.agent.privacy.shared_ledger import worker_with_same_data
from raflora.worker.agent.profiling.max_length import record_choice, was_chosen
from raflora.worker.agent.supervision.custom_script import check_script
from raflora.worker.config import WorkerConfig
from raflora.worker.device.hardware import has_gpu_device
from raflora.worker.site_state.egress import has_sent_results
from raflora.worker.site_state.split_rule import PENDING_FOLDER, adopt_pending

RANK_WITHOUT_GPU = 8  # of a CPU site that the probe cannot measure: one with a custom script or several processes
_LONGEST_NAME = 256  # limit on a file name's length; a token is longer
_ANSWER_SECONDS = 60.0
_PROXY_SECONDS = 30.0
_TOKEN_FILE = "coordinator.join_token_file"  # noqa: S105
_EPSILON = "policy.privacy.epsilon"
_NO_BUDGET = "without_privacy_budget"
_FOLLOWING = {
    "data.train": ("data.one_hot", "data.group_by", "data.include"),
    "model.path": ("model.revision",),
}  # void after a change
_NEED_CONSENT = {"data.train", "data.teaches", "model.path", "policy.min_organisations"}  # after any change
_NEED_CONSENT |= {
    "data.replace_identifiers",
    "data.public_values",
    "data.personal_values",
    "data.identifier_classifiers",
}
# These values need it too.
_WEAKER = {"policy.privacy.shared_noise": True, "policy.require_masked": False, _NO_BUDGET: True}


@Parameter(name="*")
@dataclass(frozen=True)
class JoinOptions:
    """Options for joining without a settings file. The command writes the file."""

    join: str | None = None
    """The join token printed by `raflora site add`, or a file that contains it."""
    data: Path | None = None
    """With --join: the training data, in any format that data.train accepts. It is not uploaded."""
    model: str | None = None
    """With --join: the base model, as a folder or Hub ID. Default: the Hub model that the federation names."""
    rank: UInt16 = 0
    """With --join: the LoRA rank. 0 measures the highest that this machine can train. Ignored if core-only."""
    yes: bool = False
    """With --join: skip the confirmation prompt."""
    epsilon: Annotated[float | None, Parameter(validator=Number(gte=0, lte=100))] = None
    """With --join: this site's privacy budget. Default: the one that a private federation proposes. 0: none."""
    teaches: Teaches = None


async def ensure_settings(joining: JoinOptions, set_: Sequence[str]) -> Path:
    """Return the path of this site's settings file, which is written first, or changed if the options differ from it.

    Raises ConfigError, or the coordinator's error if it rejects this site.
    """
    if joining.join is None or joining.data is None:
        raise ConfigError("--join TOKEN and --data FILE must be used together")
    token, given_file = _token_in(joining.join)
    file = Path(f"{token.site}.toml")
    token_file = given_file or Path(f"{token.site}.token")
    earlier = _earlier_settings(file, token)
    if given_file is None:
        check_replaceable(token_file, TOKEN_PREFIX)
        write_durably(token_file, f"{token.text}\n".encode(), mode=0o600)
    given: Settings = {"data.train": str(joining.data)}
    given |= {} if "coordinator.join_token" in earlier else {_TOKEN_FILE: str(token_file)}
    given |= {"model.path": joining.model} if joining.model else {}
    given |= {"data.teaches": joining.teaches} if joining.teaches else {}
    given |= {"rank": joining.rank} if joining.rank else {}
    given |= {_EPSILON: joining.epsilon} if joining.epsilon else {}
    given |= {_NO_BUDGET: True} if joining.epsilon == 0 and _EPSILON not in earlier else {}
    given |= parse_overrides(set_)
    changed = {key: value for key, value in given.items() if not _is_same(key, value, earlier)}
    if earlier and not changed:
        print(f"{file} already exists; joining with the settings in that file")
        return file
    settings = (earlier or {"state_dir": token.site}) | changed
    needs_probe = False
    if changed.keys() & _NEED_CONSENT or any(changed.get(key) == value for key, value in _WEAKER.items()):
        outdated = {key for cause in changed for key in _FOLLOWING.get(cause, ())} - given.keys()
        kept = {key: value for key, value in settings.items() if key not in outdated}
        settings, needs_probe = await _confirmed(
            joining, token, kept, earlier.keys() - given.keys(), "data.train" in changed, earlier=earlier
        )
    write_settings(file, settings, changed)
    print(f"settings    {file}; next time, run: raflora worker --config {file}")
    if needs_probe:
        await probe(config=file)
    return file


async def _confirmed(
    joining: JoinOptions,
    token: JoinToken,
    settings: Settings,
    inherited: Collection[str],
    is_new_data: bool,
    *,
    earlier: Settings,
) -> tuple[Settings, bool]:
    """Complete the settings and have the user confirm them. Also return whether the rank must be measured.

    The `inherited` settings come from an earlier join, and yield to the data if they name a column that it lacks.
    """
    # These settings suffice to query the coordinator, whose reply names the base model.
    draft = _draft(_without_budget(settings))
    rows = sample_rows(draft)
    outdated = outdated_by(rows, draft, inherited) if is_new_data else set()
    settings = {key: value for key, value in settings.items() if key not in outdated}
    await asyncio.to_thread(_check_proxy, draft, token)
    handshake = await _fetch_handshake(with_policy_file(_draft(_without_budget(settings))))
    if handshake.protection is Protection.PRIVATE and not draft.without_privacy_budget and not draft.evaluator:
        settings = {_EPSILON: handshake.epsilon, "policy.privacy.metrics": "noised"} | settings
    proposed = with_policy_file(_draft(settings))
    if handshake.protection is Protection.PRIVATE and is_new_consent(proposed, earlier):
        check_pinned_keys(proposed)
        settings |= {"policy.privacy.require_consistency_round": True}  # so that no coordinator can weaken the terms
    draft = _draft(settings)
    effective = with_policy_file(draft)
    found = detected(draft, handshake)
    base = draft.model.path if draft.model.path != "?" else _hub_model_id(handshake)
    if not draft.trainer.script:
        await asyncio.to_thread(require_hub, draft.model.model_copy(update={"path": base}))
    header = [*_summary_lines(token, handshake, base, Path(draft.data.train))]
    print(*for_output([*header, *found.lines]), sep="\n")
    added = found.settings | {"model.path": base}
    has_rank = handshake.trained_parts is not TrainedParts.CORE and not draft.evaluator
    measures = has_gpu_device() or (has_rank and not draft.trainer.script and not draft.launch.is_group)
    added |= {"rank": RANK_WITHOUT_GPU} if has_rank and not measures else {}
    settings = settings | added | settings | parse_overrides(consent_settings(effective, handshake))
    settings = _of_other_worker(effective) | settings
    # A site that has trained on these records keeps its test split, and its worker warns about any overlap.
    may_group = is_new_data and (bool(inherited) or not has_sent_results(draft.state_dir))
    may_change = is_new_data or not has_sent_results(draft.state_dir)
    chooses_again = may_change and MAX_LENGTH in inherited and was_chosen(draft)
    with temporary_copy(draft.state_dir, PENDING_FOLDER):
        counted = await counted_records(settings, effective.policy, handshake, may_group=may_group, again=chooses_again)
        settings |= counted.settings
        chosen = worker_config(settings).model_copy(update={"policy": effective.policy})
        counts = [*counted.lines, *review_lines(chosen)]
        settings |= ask_consent(chosen, handshake, Summary(header, found.lines, counts), yes=joining.yes)
        adopt_pending(draft.state_dir)
    if MAX_LENGTH in counted.settings:
        record_choice(chosen)
    return settings, measures and not chosen.rank and not chosen.evaluator


def _of_other_worker(config: WorkerConfig) -> Settings:
    """Return the ledger and the opt-outs of a worker that has the same data."""
    if (other := worker_with_same_data(config)) is None:
        return {}
    found = {"privacy_ledger": str(other.ledger), "data.opt_out": other.opt_out}
    return {key: value for key, value in found.items() if value}


def _draft(settings: Settings) -> WorkerConfig:
    """Return settings that may still lack the base model."""
    return worker_config({"model.path": "?", **settings})


def _without_budget(settings: Settings) -> Settings:
    """Leave out `[policy.privacy]` as long as it lacks its epsilon, which the federation may still propose."""
    return {key: value for key, value in settings.items() if _EPSILON in settings or ".privacy." not in key}


def _is_same(key: str, value: Any, earlier: Settings) -> bool:
    """Return whether the earlier settings have this value. Two spellings of one path are the same."""
    if key in earlier and key in (*_FOLLOWING, _TOKEN_FILE):
        return len({Path(str(each)).expanduser().resolve() for each in (value, earlier[key])}) == 1
    return bool(earlier.get(key) == value)


def _earlier_settings(file: Path, token: JoinToken) -> Settings:
    """Return the settings in the file, if it exists. Raises ConfigError if they are for another CA than the token."""
    if not file.exists():
        return {}
    where = settings_of(WorkerConfig, file).coordinator
    try:
        earlier = parse_join_token(where.join_token or read_text(Path(where.join_token_file or "")))
    except BadJoinToken, ConfigError, OSError:  # a used token may have been deleted
        earlier = token
    if earlier.authority != token.authority:
        raise ConfigError(
            f"{file} already exists and belongs to a different federation than this token; "
            "join from a separate folder, then serve both with `raflora worker --config ONE --config OTHER`"
        )
    return flattened(read_toml(file))


def _token_in(given: str) -> tuple[JoinToken, Path | None]:
    """Parse the value of --join. Return the token and, if the value is a file, its path."""
    if len(given) < _LONGEST_NAME:
        if Path(given).is_file():
            return parse_join_token(read_text(Path(given))), Path(given)
        if not given.strip().startswith("raflora-join-"):
            what = "is a folder" if Path(given).is_dir() else "is neither an existing file nor a join token"
            raise BadJoinToken(f"--join {what}: pass the token from the operator, or a file that contains it")
    return parse_join_token(given), None


def _check_proxy(draft: WorkerConfig, token: JoinToken) -> None:
    """Raise ProxyFailed if the proxy blocks every coordinator. Retries with a wrong password could lock an account."""
    where = draft.coordinator
    for address in addresses_of(where.address if "address" in where.model_fields_set else token.address):
        if not proxy_of(address) or not (found := reachability.probe(address, pem_of(token), _PROXY_SECONDS)).cure:
            return
    raise ProxyFailed(found.cause, found.cure)


async def _fetch_handshake(draft: WorkerConfig) -> HandshakeResult:
    """Fetch the coordinator's welcome message and check it against this site's policy."""
    set_up_logs("text", "warning")
    with lock_state_dir(draft.state_dir):
        handshake = await handshake_from_coordinator(draft, _ANSWER_SECONDS)
    validation.check_handshake(handshake)
    policy.check_handshake(draft.policy, handshake)
    check_agreed_protection(draft, handshake)
    check_script(draft, handshake.model.task)  # avoids writing settings with which this site could never train
    return handshake


def _hub_model_id(handshake: HandshakeResult) -> str:
    name = handshake.model.base_model
    if is_namespaced_hub_id(name):
        return name
    raise ConfigError(f"the federation's base model {plain(name)!r} is not a Hub ID: pass its location with --model")


def _summary_lines(token: JoinToken, handshake: HandshakeResult, base: str, data: Path) -> Iterator[str]:
    model = handshake.model
    yield f"federation  {plain(handshake.federation)} at {plain(token.address)}, joining as {token.site}"
    yield f"model       {plain(base)}"
    if model.base_model_digest:
        yield Line(f"weights     {model.base_model_digest} (to compare your copy: `raflora docs offline`)")
    yield f"task        {model.task}{': ' if model.labels else ''}{plain(', '.join(model.labels))}"
    if model.chat_template:
        yield Line(
            f"template    the coordinator sends its initial adapter's chat template ({len(model.chat_template):,} "
            "characters of Jinja), which runs here in a sandbox to format your records (to decline: --set "
            "'policy.allowed_initial_adapters=[]')",
            "template    the coordinator's chat template (Jinja) runs here in a sandbox to format your records",
        )
    yield f"your data   {data}"
