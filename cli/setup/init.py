"""The work of `raflora init`: a certificate authority (CA), the operator's identity and the settings file."""

import json
import re
import socket
import time
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from raflora.cli.admin.authority import ACCESS_DAYS, open_authority
from raflora.cli.results.origin import Budget, Origin
from raflora.cli.results.risks import Risk
from raflora.cli.results.sharing import Finding, check_may_leave, findings_on, read_source, recorded_risks
from raflora.cli.setup.init_model import EXAMPLE, UNKNOWN_HEAD, ModelSections, model_sections
from raflora.cli.setup.init_options import ModelOptions, UpdateOptions
from raflora.cli.setup.initial_adapter import read_folder, rehearse, warm_sections
from raflora.cli.setup.settings_file import settings_text
from raflora.cli.support.base_location import local_base, note_base
from raflora.cli.support.site_model import adapter_in
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import ADDRESS_FILE
from raflora.common.errors import ConfigError
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.settings_paths import LOCATION_FILE
from raflora.common.system.durable import rename_durably, sweep_parts, write_durably
from raflora.common.tasks import CUSTOM
from raflora.common.text.durations import NO_LIMIT, parse_duration
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import (
    Section,
    default_rounds,
    default_settings,
    evaluation_settings,
    private_rounds,
    private_settings,
)
from raflora.coordinator.identity import authority as certificates
from raflora.coordinator.identity.authority import new_authority
from raflora.coordinator.settings_checks import NO_PARTIAL_SUMS
from raflora.coordinator.stores.object_store.owner import OWNER_FILE, owner_of
from raflora.worker.adapter_files.model_record import RECORD_FILE

_LOCAL_NAMES = ("localhost", "127.0.0.1")
_PRIVATE = 0o600
_STATE = "state"
_DEFAULT_NAME = "federation"
_MAX_NAME_CHARS = 40
_ASK_SECURE = "Hide each site's updates with secure aggregation? It needs three organizations. [Y/n]: "
_SEES_SUMS = (
    "Secure aggregation is on: the coordinator will see only sums of the sites' updates. No round opens without "
    "{fewest} organizations; for fewer, create the federation with --no-secure-aggregation{instead}.\n"
)
_SHARED_RANK = (
    "No site will train a higher rank than {fewest} organizations reach, which can raise the loss. Among just "
    "{fewest}, the smallest GPU thus sets the rank of all (`raflora docs secure-aggregation`).\n"
)
_SEES_UPDATES = (
    "Secure aggregation is off: the coordinator will see each site's updates and statistics. Of two sites, each can "
    "derive the other's update.\n"
)
_PROPOSES = "Differential privacy is on: joining proposes epsilon {:g} to each site.\n"
_NO_RANKS = "The sites' ranks are ignored: every site trains the same core matrix per layer (`raflora docs ranks`).\n"
_EMBEDDING = re.compile(r"embed(?!_out)|\b(wte|shared)$")
_NOT_PRIVATE = (
    "--epsilon needs secure aggregation and a built-in task. Without them, leave it out, and let each site set "
    "policy.privacy for DP-SGD (`raflora docs dp-sgd`)"
)

_WAITING = {"round_deadline_seconds": 1800, "max_wait_seconds": 72000, "first_round_seconds": 600}


def create_federation(
    folder: Path,
    *,
    name: tuple[str, ...],
    federation: str,
    port: int,
    if_missing: bool,
    ask: bool,
    from_adapter: Path | None,
    accept: Collection[Risk],
    finish_in: str,
    updates: UpdateOptions,
    subject: ModelOptions,
) -> None:
    """Write the parts of a federation that do not exist yet, and print the next steps. Raises ConfigError."""
    time_limit = _time_limit(finish_in, updates)
    given = folder
    folder = folder.resolve()
    parts = authority, operator, settings = tuple(folder / p for p in ("authority", "operator", "federation.toml"))
    found = [part for part in parts if part.exists()]
    if found and not if_missing:
        raise ConfigError(f"{found[0]} already exists and will not be overwritten; choose another folder")
    if len(found) == len(parts):
        return
    hosts = name or (socket.gethostname(),)
    federation = federation or _name_for(folder, hosts[0])
    place = _place_settings(folder, federation, hosts, port, is_local=bool(name) and set(name) <= set(_LOCAL_NAMES))
    place |= time_limit
    text = note = ""
    if settings not in found and from_adapter is not None:
        start = adapter_in(from_adapter)
        text, note = _warm_settings(place, start, subject, updates, accept)
        text, warnings = _with_findings(text, start, accept)
        note += warnings
    elif settings not in found:
        sections = model_sections(subject, ask=ask)
        if ask and updates.masked is None and not (subject.model or updates.epsilon):
            updates = replace(updates, masked=input(_ASK_SECURE).strip().lower() not in ("n", "no"))
        text = _settings(place, sections, updates)
        note = sections.note
    if text:
        note += "".join(_notes_on(tomllib.loads(text)))
    # Each part is created atomically, so that --if-missing can resume after a crash.
    if authority not in found:
        _make_authority(authority, federation, ",".join(f"{host}:{port}" for host in hosts))
    access = open_authority(authority)
    # A completed operator identity that is missing was moved elsewhere. Issuing a new one would invalidate it.
    was_moved = access.issuer.registry.person("operator") is not None and not _part_of(operator).exists()
    if operator not in found and not was_moved:
        with _atomic_folder(operator) as part:
            access.write_identity("operator", Role.OPERATOR, ACCESS_DAYS, part, again=True)
    if settings not in found:
        _write_settings(settings, text, subject.model)
    _print_next_steps(note, text, given)


def _write_settings(settings: Path, text: str, model: str) -> None:
    """Write the settings last, after the notes of where the folder and its base model are."""
    folder = settings.parent
    sweep_parts(folder, of=settings.name)
    sweep_parts(folder, of=LOCATION_FILE)
    write_durably(folder / LOCATION_FILE, bytes(folder))
    note_base(folder, model)
    write_durably(settings, text.encode())


def _notes_on(settings: Mapping[str, Any]) -> Iterator[str]:
    aggregation = settings["aggregation"]
    fewest = aggregation.get("min_organisations", MIN_ORGANISATIONS)
    instead = " in place of --epsilon" * ("epsilon" in aggregation)
    yield _SEES_SUMS.format(fewest=fewest, instead=instead) if aggregation.get("masked") else _SEES_UPDATES
    if "epsilon" in aggregation:
        yield _PROPOSES.format(aggregation["epsilon"])
    if aggregation.get("method") == "core":
        yield _NO_RANKS
    elif aggregation.get("masked"):
        yield _SHARED_RANK.format(fewest=fewest)


def proposed_settings(
    subject: ModelOptions,
    updates: UpdateOptions,
    from_adapter: Path | None = None,
    finish_in: str = NO_LIMIT,
    accepted: Collection[Risk] = (),
) -> dict[str, Any]:
    """Return the settings that `init` would write, without writing anything. Raises ConfigError."""
    place = _place_settings(Path(_DEFAULT_NAME), _DEFAULT_NAME, _LOCAL_NAMES, 0, is_local=True)
    place |= _time_limit(finish_in, updates)
    if from_adapter is None:
        text = _settings(place, model_sections(subject), updates)
    else:
        text, _ = _warm_settings(place, adapter_in(from_adapter), subject, updates, accepted)
    if UNKNOWN_HEAD in text:
        raise ConfigError(f"--model {subject.model}: its head layers are unknown; name them, as in --head classifier")
    return tomllib.loads(text)


def _place_settings(folder: Path, federation: str, hosts: Sequence[str], port: int, *, is_local: bool) -> Section:
    """Return the settings that say where the federation runs."""
    identity = {"folder": str(folder / "authority"), "names": list(dict.fromkeys([*hosts, *_LOCAL_NAMES]))}
    return {
        "name": federation,
        "state_dir": str(folder / _STATE),
        "export_dir": str(folder / "adapter"),
        "server": {"listen": f"127.0.0.1:{port}" if is_local else f"0.0.0.0:{port}", "identity": identity},
    }


def _settings(place: Section, sections: ModelSections, updates: UpdateOptions, fewest: int = MIN_ORGANISATIONS) -> str:
    """Return the text of federation.toml. `place` may also have settings of [rounds]."""
    chosen = tomllib.loads(sections.text)
    task = chosen["model"]["task"]
    masked = updates.masked is not False
    is_warm = "initial" in chosen["adapter"]
    model: dict[str, Any] = {"narrowest_layer": sections.narrowest, "task": task, "per_rank": sections.per_rank}
    if not updates.epsilon:
        values = default_settings(**model, method=updates.method, masked=masked, is_warm=is_warm)
        rounds = default_rounds(task, updates.method, is_warm=is_warm, passes=updates.passes)
    elif masked and task != CUSTOM:
        values = private_settings(updates.epsilon, **model)
        rounds = private_rounds(len(chosen["model"].get("labels", ())), updates.passes)
    else:
        raise ConfigError(_NOT_PRIVATE)
    training = values["training"]
    if "freeze_token_layers" in training and any(map(_EMBEDDING.search, chosen["adapter"].get("modules_to_save", ()))):
        training["freeze_token_layers"] = False  # each site is warned when it joins
    if masked and fewest > MIN_ORGANISATIONS:
        values["aggregation"]["min_organisations"] = fewest
    values["recovery"] = {"max_rollbacks": 3, "usual_learning_rate": training["learning_rate"]}
    if is_warm:
        values["adapter"].pop("head", None)  # a warm start never computes it
        training["learning_rate"] = float(f"{training['learning_rate'] / 3:.0e}")
    if (rank := updates.global_rank) and 0 < sections.narrowest < rank and not sections.has_own_targets:
        raise ConfigError(f"--global-rank {rank}: the narrowest adapted layer allows at most {sections.narrowest}")
    values["adapter"]["global_rank"] = rank or values["adapter"]["global_rank"]
    training["learning_rate"] = updates.learning_rate or training["learning_rate"]
    quorum = fewest if masked else 2
    rounds |= {"min_clients": quorum, "quorum": quorum, **_WAITING, "continue_schedule": True}
    values["rounds"] = place.get("rounds", {}) | rounds
    if evaluation := evaluation_settings(task, is_private=bool(updates.epsilon)):
        values["evaluation"] = evaluation
    return settings_text(sections.text, place | values)


def _time_limit(finish_in: str, updates: UpdateOptions) -> Section:
    """Return the setting for --finish-in, if it is a limit. Raises ConfigError."""
    try:
        if not parse_duration(finish_in):
            return {}
    except ValueError as error:
        raise ConfigError(f"--finish-in {finish_in!r}: {error}") from None
    if updates.epsilon:
        raise ConfigError(f"--finish-in: {NO_PARTIAL_SUMS}")
    return {"rounds": {"finish_in": finish_in}}


def _print_next_steps(note: str, text: str, folder: Path) -> None:
    settings = folder / "federation.toml"
    missing = "your model" if EXAMPLE in text else "the model's head layers" if UNKNOWN_HEAD in text else ""
    first = f"set {missing} in {settings}, then: " if missing else ""
    print(f"{note}1. {first}raflora coordinator --config {settings}")
    print(f"2. add each site:           raflora site add NAME --folder {folder}")
    print(f"3. monitor the federation:  raflora status --identity {folder / 'operator'}")


def _warm_settings(
    place: Section, path: Path, subject: ModelOptions, updates: UpdateOptions, accepted: Collection[Risk] = ()
) -> tuple[str, str]:
    """Return the text of federation.toml for a warm start, and a line on what is kept. Raises ConfigError."""
    folder = read_folder(path.resolve())
    fewest, notes = _earlier_protection(folder.origin)
    if folder.origin and not subject.model and "/" not in folder.origin.base_model:
        subject = replace(subject, model=local_base(path, folder.origin))
    if folder.origin and updates.epsilon is None and (budget := read_source(path).budget):
        lost = _lost_budget(budget, updates)
        check_may_leave(lost, accepted)
        notes += (each.warning for each in lost)
        updates = updates if lost else replace(updates, epsilon=budget.epsilon)
    if fewest and updates.masked is False:
        notes.append("Secure aggregation is turned off: unlike for this adapter, the coordinator sees every update.")
    text = _settings(place, warm_sections(folder, subject), updates, max(fewest, MIN_ORGANISATIONS))
    try:
        config = CoordinatorConfig.model_validate(tomllib.loads(text))
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        raise ConfigError(f"--from-adapter {path}: {'.'.join(map(str, first['loc']))}: {first['msg']}") from None
    start = rehearse(folder.given, config, subject.model or folder.given.base_model)
    return text, "\n".join([f"Warm start at global rank {config.adapter.global_rank}: {start.sentence}", *notes, ""])


def _lost_budget(budget: Budget, updates: UpdateOptions) -> list[Finding]:
    """Return a finding if the new federation cannot propose the adapter's budget again."""
    if updates.masked is not False and budget.trains_core:
        return []
    why = (
        f"the weights were trained with epsilon {budget.epsilon:g}, which this federation cannot propose, so each "
        "site has to set policy.privacy itself"
    )
    return [Finding("no-budget", why)]


def _with_findings(settings: str, folder: Path, accepted: Collection[Risk]) -> tuple[str, str]:
    """Raise Failed unless every site may receive these weights. Return the settings that inherit, and the warnings."""
    if not (folder / RECORD_FILE).exists():
        return settings, ""
    source = read_source(folder)
    findings = findings_on(source.origin, source, is_sent=True)
    check_may_leave(findings, accepted)
    if inherited := recorded_risks(findings):
        line = f"initial_findings = {json.dumps(inherited)}  # every export of this federation inherits them"
        settings = settings.replace("\ninitial_digest =", f"\n{line}\ninitial_digest =")
    return settings, "".join(f"{each.warning}\n" for each in findings)


def _earlier_protection(origin: Origin | None) -> tuple[int, list[str]]:
    """Return the organizations in an export's secure sums (0: it had none), and notes on its protection."""
    if origin is None:
        return 0, []
    if (known := origin.protection) is None:
        unknown = "This export does not record whether secure aggregation or differential privacy protected it."
        is_masked = origin.method == "raflora-factors"  # in such exports, only secure aggregation has it
        return MIN_ORGANISATIONS if is_masked else 0, [unknown]
    notes = [f"Differential privacy: {known.budgets_in_words}."] if known.num_private_sites else []
    return max(known.min_organisations, MIN_ORGANISATIONS) if known.secure_aggregation else 0, notes


def _name_for(folder: Path, host: str) -> str:
    """Return the default name: that of existing state, else the folder's, or the host's if that is "federation"."""
    if (folder / _STATE / OWNER_FILE).is_file():
        return owner_of(folder / _STATE).federation
    name = host if folder.name == _DEFAULT_NAME else folder.name
    return re.sub(r"[^A-Za-z0-9._-]+", "-", name)[:_MAX_NAME_CHARS].strip("-") or _DEFAULT_NAME


def _make_authority(folder: Path, federation: str, address: str) -> None:
    authority = new_authority(federation, time.time)
    with _atomic_folder(folder) as part:
        write_durably(part / certificates.KEY_FILE, authority.key, mode=_PRIVATE)
        write_durably(part / certificates.CERTIFICATE_FILE, authority.certificate, mode=_PRIVATE)
        write_durably(part / ADDRESS_FILE, f"{address}\n".encode(), mode=_PRIVATE)


@contextmanager
def _atomic_folder(folder: Path) -> Iterator[Path]:
    """Yield a private temporary folder and rename it to `folder` on exit, so `folder` is never incomplete."""
    part = _part_of(folder)
    part.mkdir(mode=0o700, parents=True, exist_ok=True)
    for leftover in part.iterdir():  # from an interrupted attempt; the folder stays as the record of that attempt
        leftover.unlink()
    yield part
    rename_durably(part, folder)


def _part_of(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.part")
