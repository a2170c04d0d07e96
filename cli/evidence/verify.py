"""`raflora verify`: checks a site's egress log by itself, against the coordinator's record and against an export."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from raflora.cli.results.origin import UPDATE_DIGITS, Origin, read_origin
from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import ExitCode
from raflora.cli.support.formatting import counted, plain
from raflora.cli.support.output import Format
from raflora.cli.watching.listings import list_rounds
from raflora.common.auth.chained_log import Line, lines_of
from raflora.common.errors import ConfigError
from raflora.v1 import status_pb2
from raflora.worker.agent.auth.certificates import identity_in
from raflora.worker.site_state import egress

_MAX_SHOWN = 10  # problems
_ABOUT_NEW_KEYS = (
    "A site gets a new key when it enrolls again, but the holder of the CA can also issue one and rewrite the log from "
    "that line on. Have the site confirm each key."
)


@dataclass(frozen=True)
class Receipts:
    """What the coordinator or an export has of one site."""

    source: str
    updates: Mapping[int, str]  # each digest's first digits, by round
    rounds: Sequence[int]  # about which the source can tell
    evaluations: Sequence[int] = ()


@dataclass(frozen=True)
class KeyChange:
    """The first entry that is signed with another key than the entries before it."""

    line: int
    time: str  # as the entry states it
    old_key: str  # SHA-256, as in `Certificate.key_digest`
    new_key: str

    def __str__(self) -> str:
        return f"line {self.line} ({self.time}) is signed with the key {self.new_key}, in place of {self.old_key}"


async def verify(
    log: Annotated[Path, Parameter(help="A site's egress.jsonl, or the state_dir that holds it.")],
    /,
    *,
    export: Annotated[Path | None, Parameter(help="A folder from `raflora export`, to compare the log with.")] = None,
    format: Format = "table",
    connection: Connection = Connection(),
) -> int:
    """Check that a site's egress log is complete and unchanged.

    Checks the hash chain and the signatures. With --identity or --coordinator, also compares the log with the
    coordinator's record. The exit code is 1 if an entry was changed, removed or never received. A log whose
    signing key changes gets the verdict `key changed`, with the exit code 0.
    """
    file = log / egress.REPORT if log.is_dir() else log
    identity = connection.shown_identity or identity_in(file.parent)
    ca_file = connection.ca_file or (identity.tls.ca_file if identity.is_complete else None)
    lines = list(lines_of(file.read_bytes(), ca_file.read_bytes() if ca_file else None))
    if not any("kind" in line.entry for line in lines):
        raise ConfigError(f"{file}: holds no entry of an egress log")
    origin = export and read_origin(export)
    signers = {line.signer.subject.name for line in lines if line.signer}
    problems = [f"line {line.number} {line.problem}" for line in lines if line.problem]
    sources = []
    if len(signers) > 1:
        problems.append(f"the log is signed by several workers: {', '.join(sorted(signers))}")
    if connection.shown_identity or connection.coordinator:
        rounds = (await list_rounds(connection)).rounds
        sources.append(_of_coordinator(rounds, lines, min(signers, default="")))
        if origin and origin.round and (origin.round, origin.adapter_digest or None) not in _published(rounds):
            problems.append(f"the coordinator has published no adapter like the export's, of round {origin.round}")
    sources += [_of_export(origin, lines)] if origin else []
    unmatched = (receipts.source for receipts in sources if not receipts.updates and not receipts.evaluations)
    problems += [
        f"{source} has nothing of this log: its updates were removed, or none is in it" for source in unmatched
    ]
    differences = sorted(difference for receipts in sources for difference in _differences(lines, receipts))
    ordered = [plain(words) for words in (*problems, *(words for _, words in differences))]
    notes = list(_notes(lines, sources, has_authority=ca_file is not None))
    _print_report(file, lines, ordered, notes, format=format)
    return ExitCode.FAILED if ordered else ExitCode.OK


def _print_report(file: Path, lines: Sequence[Line], problems: list[str], notes: list[str], *, format: Format) -> None:
    changes = list(_key_changes(lines))
    notes = [_ABOUT_NEW_KEYS, *notes] if changes else notes
    is_signed = all(line.signer for line in lines if line.entry)
    verdict = "failed" if problems else "key changed" if changes else "verified" if is_signed else "unsigned"
    if format == "json":
        report = {"verdict": verdict, "problems": problems, "key_changes": list(map(asdict, changes)), "notes": notes}
        print(json.dumps(report, indent=2))
        return
    found = [f"{problems[0]} ({counted(len(problems), 'problem')} in all)", *problems[1:_MAX_SHOWN]] if problems else []
    first, *rest = [*found, *(plain(str(change)) for change in changes)] or ["no difference was found"]
    print("\n".join([f"{plain(str(file))}: {verdict}: {first}", *rest, *map(plain, notes)]))


def _key_changes(lines: Sequence[Line]) -> Iterator[KeyChange]:
    """Yield each change of the signing key. A renewed certificate has the same key."""
    signed = ((line, line.signer.key_digest) for line in lines if line.signer)
    for (_, old_key), (line, new_key) in pairwise(signed):
        if new_key != old_key:
            yield KeyChange(line.number, str(line.entry.get("time", "no time")), old_key, new_key)


def _published(rounds: Sequence[status_pb2.RoundSummary]) -> set[tuple[int, str | None]]:
    return {(summary.round, digest) for summary in rounds for digest in (summary.adapter_digest, None)}


def _sent(lines: Sequence[Line], kind: str) -> Iterator[tuple[int, int, str]]:
    """Yield the line number, the round and the first digits of the digest of each entry of a kind."""
    for line in lines:
        if line.entry.get("kind") == kind and isinstance(number := line.entry.get("round"), int):
            yield line.number, number, str(line.entry.get("digest"))[:UPDATE_DIGITS]


def _of_coordinator(rounds: Sequence[status_pb2.RoundSummary], lines: Sequence[Line], signer: str) -> Receipts:
    """Return the signer's receipts. An unsigned log is of the site that sent one of its updates."""
    digests = {digest for _, _, digest in _sent(lines, "update")}
    received = [(one.client_id, s.round, one.digest[:UPDATE_DIGITS]) for s in rounds for one in s.contributions]
    site = signer or next((name for name, _, digest in received if digest in digests), None)
    return Receipts(
        "the coordinator's record",
        {number: digest for name, number, digest in received if name == site},
        [summary.round for summary in rounds],
        [summary.round for summary in rounds if any(one.client_id == site for one in summary.evaluations)],
    )


def _of_export(origin: Origin, lines: Sequence[Line]) -> Receipts:
    if origin.privacy is None or (sites := origin.privacy.updates) is None:
        raise ConfigError("--export: this folder lists no updates; make it again with `raflora export`")
    if not origin.round:
        raise ConfigError("--export: the initial adapter holds no updates to compare; pass a later round's export")
    digests = {digest for _, _, digest in _sent(lines, "update")}
    own = max(sites, key=lambda site: len(digests.intersection(site.values())), default={})
    rounds = sorted({number for site in sites for number in site})
    return Receipts("the export", own if digests.intersection(own.values()) else {}, rounds)


def _differences(lines: Sequence[Line], receipts: Receipts) -> Iterator[tuple[float, str]]:
    """Yield each difference with its place in the log. An update whose round was repeated is none."""
    updates = list(_sent(lines, "update"))
    source = receipts.source
    logged = {(number, digest) for _, number, digest in updates}
    for place, number, _ in updates:
        if number in receipts.rounds and number not in receipts.updates:
            yield (
                place,
                f"line {place} was never received, or came too late: {source} lacks this update of round {number}",
            )
    for number, digest in receipts.updates.items():
        if (number, digest) in logged:
            continue
        if other := [place for place, each, _ in updates if each == number]:
            yield other[-1], f"line {other[-1]} was changed: {source} has another update of round {number}, {digest}"
        else:
            later = (place - 0.5 for place, each, _ in updates if each > number)
            yield min(later, default=inf), f"an entry was removed: {source} has an update of round {number}, {digest}"
    for number in sorted(set(receipts.evaluations) - {number for _, number, _ in _sent(lines, "evaluation")}):
        yield inf, f"an entry was removed: {source} has an evaluation of round {number}"


def _notes(lines: Sequence[Line], sources: Sequence[Receipts], *, has_authority: bool) -> Iterator[str]:
    entries = [line for line in lines if line.entry]
    signers = [line.signer for line in lines if line.signer]
    yield f"{len(signers)} of {len(entries)} entries have a valid signature."
    if signers:
        issued = "The federation's CA issued it." if has_authority else "Its issuer was not checked: pass --ca-file."
        yield f"The certificate is that of {signers[-1].subject}, with the key {signers[-1].key_digest}. {issued}"
    if torn := [str(line.number) for line in lines if not line.entry]:
        yield f"Lines that cannot be read, as a crash leaves them: {', '.join(torn)}."
    for receipts in sources:
        yield f"Compared with {receipts.source}, which has {counted(len(receipts.updates), 'update')} of this site."
    unseen = "after the last update" if sources else "without --export or --identity"
    yield f"Entries that were cut from the end may go unnoticed {unseen}. Only updates are compared by their content."
    for line in [line for line in entries if line.entry.get("kind") == egress.OPT_OUT and not line.problem][-1:]:
        yield f"Since {line.entry.get('time')}: {line.entry.get('words')}."
