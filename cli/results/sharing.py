"""The one gate through which weights leave: an export, an upload, a dashboard's download, a warm start and a merge.

It stops the command at any finding that the user has not accepted by name. An export records the kinds of its accepted
findings, so that a copy of it meets the gate again. Weights inherit the findings on what they are made from: a site's
model those of its global adapter, and a federation those of its warm start.
"""

import os
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from raflora.cli.results.origin import BEST_FOLDER, LATEST_FOLDER, Budget, Origin, PrivacySection, read_origin
from raflora.cli.results.privacy_section import withdrawn_inside
from raflora.cli.results.risks import Risk
from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import plain
from raflora.cli.support.site_model import current_settings, latest_in
from raflora.common.reports import clearance
from raflora.common.reports.leakage import Verdict
from raflora.common.system.digests import digest_of_file
from raflora.common.tasks import task_spec
from raflora.worker.adapter_files.model_record import RECORD_FILE
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE
from raflora.worker.agent.auth.identity import has_had_worker
from raflora.worker.agent.identifier_results import failed_tests, has_passed, identifier_test_lines
from raflora.worker.agent.personalization.data_digest import OPT_OUTS
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.personalization.site_model import (
    SiteModel,
    changes_since,
    global_copy,
    may_hold_opt_outs,
    site_model,
)

_RECORDED: dict[Risk, str] = {
    "leakage": "failed a leakage test",
    "withdrawn": "hold withdrawn data",
    "no-budget": "are not covered by a site's privacy budget",
}
_REPORTED: dict[str, Risk] = {
    clearance.LEAKAGE: "leakage",
    clearance.WITHDRAWN: "withdrawn",
    clearance.DOUBTED: "untested",
}
_HOW = (
    "a site reports a passed `raflora audit` when its worker next starts, and with a privacy budget only if it sets "
    "policy.may_send_clearance"
)
_OTHER_SITES_UNKNOWN = (
    "a site does not learn whether the other sites have cleared the global adapter; the operator's export records that"
)
_SHOWN_DIGITS = 12


@dataclass(frozen=True)
class Finding:
    """A reason to keep weights back."""

    risk: Risk
    text: str

    @property
    def warning(self) -> str:
        """The line for a finding that does not stop the command."""
        return plain(f"warning: {self.text}")


@dataclass(frozen=True)
class Source:
    """An adapter's folder, and the sites on this machine that may know its weights."""

    folder: Path
    origin: Origin
    digest: str
    state_dirs: tuple[Path, ...]  # around the folder and in the working directory
    owner: Path | None  # the state folder that holds it, or from which it was exported

    @property
    def site_budget(self) -> Budget | None:
        """The privacy budget of its site, which an export records."""
        past = read_history(self.owner) if self.owner else None
        if past and (privacy := past.settings.policy.privacy):
            return Budget(privacy.epsilon, past.federation.load.order.trains_core)
        return self.origin.site_budget

    @property
    def budget(self) -> Budget | None:
        """The privacy budget of its site, or else the largest one of the federation's sites."""
        largest = self.origin.protection.max_epsilon if self.origin.protection else None
        return self.site_budget or (None if largest is None else Budget(largest, self.origin.method == "core"))


def read_source(folder: Path) -> Source:
    """Read what is known of an exported adapter. Raises ConfigError."""
    origin = read_origin(folder)
    digest = _digest_in(folder)
    parents = (folder.absolute().parent, folder.resolve().parent)  # either may be a link
    beside_top = (top.parent,) if (top := _export_dir_of(folder)) else ()
    places = filter(_is_readable, dict.fromkeys((*parents, *beside_top, Path.cwd())))
    near = (each for place in places for each in (place, *sorted(place.iterdir())))
    state_dirs = tuple(dict.fromkeys(each for each in near if _is_readable(each) and has_had_worker(each)))
    owner = next((each for each in parents if each in state_dirs), None)
    if owner is None and origin.site_adapter:
        owner = next((each for each in state_dirs if digest in (_digest_in(m.folder) for m in _models_in(each))), None)
    return Source(folder, origin, digest, state_dirs, owner)


def findings_on(
    origin: Origin, source: Source | None = None, *, is_sent: bool = False, latest: PrivacySection | None = None
) -> list[Finding]:
    """Return the reasons to keep weights back. If the command itself sends them, they need a test.

    So does an earlier round, if the `latest` one has failed a test.
    """
    found = [*_in_record(origin), *(_at_sites(source) if source else ())]
    top = source and _export_dir_of(source.folder)
    if source and top and latest_in(top) != source.folder.resolve():
        later = read_source(latest_in(top))
        latest = later.origin.privacy
        found += _from_latest(source, later)
    if origin.round and _alarm_in(latest) and not (origin.privacy and origin.privacy.leakage):
        words = f"the latest round's leakage test says {_alarm_in(latest)}, and round {origin.round} was not tested"
        found.append(Finding("untested", words))
    if is_sent and not any(each.risk == "leakage" for each in found):
        found += _missing_tests(origin, source)
    kinds = {each.risk for each in found}
    recorded = (risk for risk in _RECORDED if risk in origin.accepted_risks and risk not in kinds)
    return found + [
        Finding(risk, f"these weights, or those that they are made from, {_RECORDED[risk]}") for risk in recorded
    ]


def check_may_leave(findings: Collection[Finding], accepted: Collection[Risk], *, is_command: bool = True) -> None:
    """Raise Failed unless every finding is accepted."""
    if refused := [each for each in findings if each.risk not in accepted]:
        risks = list(dict.fromkeys(each.risk for each in refused))
        flags = " ".join(f"--accept {risk}" for risk in risks) if is_command else f"accept={risks}"
        reasons = "; ".join(each.text.rstrip(".") for each in refused)
        raise Failed(plain(f"the weights were kept back: {reasons}. To pass them on anyway, add {flags}"))


def recorded_risks(findings: Collection[Finding]) -> tuple[str, ...]:
    """Return the kinds of findings that an export records. It holds nothing else of a site's tests."""
    return tuple(risk for risk in _RECORDED if any(each.risk == risk for each in findings))


def audit_lines(origin: Origin, source: Source | None = None) -> list[str]:
    """Say which identifier tests the weights of a model that writes text have had."""
    if not task_spec(origin.task).writes_text:
        return []
    tested = (each for each in source.state_dirs if has_passed(each, source.digest)) if source else iter(())
    if source is None or (state_dir := source.owner or next(tested, None)) is None:
        words = _words_on(origin)
        if origin.rank == origin.global_rank and words and words.keys() == {clearance.CLEARED}:
            return [f"note: all {words.total()} sites have tested round {origin.round} for identifiers, and cleared it"]
        return ["note: only the sites know which identifiers it gives away; share it after their `raflora audit`"]
    lines = identifier_test_lines(state_dir, source.digest)
    if origin.rank < source.origin.rank:
        lines.append("warning: --rank changes the weights; test this export with `raflora audit --adapter`")
    return lines


def _in_record(origin: Origin) -> Iterator[Finding]:
    if held := withdrawn_inside(origin):
        words = f"round {origin.round} holds data of {len(held)} of the withdrawn sites"
        yield Finding("withdrawn", f"{words}; see `raflora site remove --retrain`")
    if verdict := _alarm_in(origin.privacy):
        yield Finding("leakage", f"leakage test: {verdict} in round {origin.round}; see `raflora audit --all-sites`")
    counts = _words_on(origin)
    for word, risk in _REPORTED.items():
        if counts[word]:
            text = clearance.IN_WORDS[word]
            yield Finding(risk, f"{counts[word]} of {counts.total()} sites report that round {origin.round} {text}")


def _words_on(origin: Origin) -> Counter[str]:
    """Count what the sites whose data the adapter holds have said of it."""
    return Counter(site.clearance for site in (origin.privacy.sites if origin.privacy else ()) if site.holds_data)


def _missing_tests(origin: Origin, source: Source | None) -> Iterator[Finding]:
    """A model that writes text needs a known pass at all of its sites, and a site's own model at that site."""
    writes_text = task_spec(origin.task).writes_text
    counts = _words_on(origin) if writes_text else Counter()
    needs_own_test = source and (origin.is_site_model or (origin.site_adapter and writes_text))
    if (counts or needs_own_test) and origin.rank < origin.global_rank and not _has_passed_here(origin, source):
        yield Finding("untested", f"the weights have passed no test at rank {origin.rank}; export and audit them")
    elif missing := counts[clearance.UNTESTED]:
        yield Finding("untested", f"{missing} of {counts.total()} sites have not cleared round {origin.round}; {_HOW}")
    elif source and needs_own_test and not _has_passed_here(origin, source):
        command = f"raflora audit {source.owner or 'STATE_DIR'} --adapter {source.folder}"
        yield Finding("untested", f"{_named(source.digest)} have passed no test; run `{command}`")
    elif writes_text and not counts and origin.site_adapter not in ("", "alone"):
        yield Finding("untested", _OTHER_SITES_UNKNOWN)


def _has_passed_here(origin: Origin, source: Source | None) -> bool:
    """Return whether a site has tested its own weights at this rank."""
    if source is None or not origin.site_adapter or origin.rank < source.origin.rank:
        return False
    return any(has_passed(each, source.digest) for each in source.state_dirs)


def _alarm_in(privacy: PrivacySection | None) -> Verdict | None:
    found = privacy.leakage if privacy else None
    return found.verdict if found and found.verdict in (Verdict.LEAKS, Verdict.REVIEW) else None


def _at_sites(source: Source) -> Iterator[Finding]:
    origin = source.origin
    for state_dir in source.state_dirs:
        yield from (
            Finding("leakage", f"{_named(source.digest)}: {why}") for why in failed_tests(state_dir, source.digest)
        )
        past = read_history(state_dir)
        if state_dir == source.owner or (past and past.federation.manifest_digest == origin.manifest_digest):
            yield from _inherited_at(state_dir, source)
    if origin.is_site_model and source.owner and source.budget:
        copy = global_copy(source.owner)
        covered = f"; it covers the global adapter, {copy.folder}" if copy else ""
        yield Finding("no-budget", f"this site's privacy budget does not cover its own model{covered}")


def _inherited_at(state_dir: Path, source: Source) -> Iterator[Finding]:
    """Yield what a site of their federation knows of the adapter and the records behind these weights."""
    origin = source.origin
    is_federated = origin.site_adapter != "alone"
    copy = global_copy(state_dir)
    if copy and is_federated and copy.record.manifest_digest == origin.manifest_digest:
        digest = _digest_in(copy.folder)
        if digest != source.digest and (origin.is_site_model or copy.record.round == origin.round):
            failed = failed_tests(state_dir, digest)
            yield from (Finding("leakage", f"it is made from {_named(digest)}: {why}") for why in failed)
    data = settings.data if (settings := current_settings(state_dir)) else None
    own = site_model(state_dir) if origin.is_site_model and state_dir == source.owner else None
    if (is_federated or not (own and own.sources)) and may_hold_opt_outs(state_dir, data):
        held = f"{source.folder} may hold a person who is now listed"
        yield Finding("withdrawn", f"{OPT_OUTS} has changed since {state_dir} first trained, and {held}")
    elif own and own.is_own and OPT_OUTS in changes_since(own, data):
        command = f"raflora personalize {state_dir} --again"
        made = f"{source.folder} was made; `{command}` makes a new one"
        yield Finding("withdrawn", f"{OPT_OUTS} has changed since {made}")


def _export_dir_of(folder: Path) -> Path | None:
    """Return the `export_dir` that this folder is or lies in, if that has several rounds."""
    folder = folder.resolve()
    if folder.name in (BEST_FOLDER, LATEST_FOLDER) and (folder.parent / RECORD_FILE).exists():
        return folder.parent
    return folder if latest_in(folder) != folder else None


def _from_latest(best: Source, latest: Source) -> Iterator[Finding]:
    if latest.origin.num_withdrawn > best.origin.num_withdrawn:
        yield Finding("withdrawn", f"a site has withdrawn since {best.folder} was written")
    for state_dir in best.state_dirs if best.digest != latest.digest else ():
        if not has_passed(state_dir, best.digest):
            command = f"raflora audit {state_dir} --adapter {best.folder}"
            for why in failed_tests(state_dir, latest.digest):
                yield Finding("untested", f"the latest round has failed ({why}); test this one with `{command}`")


def _models_in(state_dir: Path) -> list[SiteModel]:
    return [each for each in (site_model(state_dir), global_copy(state_dir)) if each]


def _digest_in(folder: Path) -> str:
    """Return the digest of a folder's weights, or "" if it has none, which their reader reports."""
    return digest_of_file(folder / WEIGHTS_FILE) if (folder / WEIGHTS_FILE).is_file() else ""


def _is_readable(folder: Path) -> bool:
    return os.path.isdir(folder) and os.access(folder, os.R_OK | os.X_OK)


def _named(digest: str) -> str:
    return f"the weights with SHA-256 {digest[:_SHOWN_DIGITS]}"
