"""The list of sites that a plan assumes, built from command-line options and `raflora probe` results."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from raflora.cli.planning.cost import MAX_SITES
from raflora.cli.planning.dp_forecast import PRIVATE_STEP
from raflora.cli.planning.inputs import PlannedSite
from raflora.common.errors import ConfigError
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.federation.ranks import grant_rank
from raflora.coordinator.federation.rules import RankPolicy, Rules
from raflora.coordinator.federation.state import MeasuredMemory, Profile
from raflora.coordinator.settings_rules import rules_of
from raflora.worker.agent.profiling.measurement import FILE_NAME, Probe, read_probe
from raflora.worker.config import WorkerConfig

_GROUP = re.compile(r"([0-9]{1,4})x([0-9]{1,6})")
_SITE = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,99})=([0-9]{1,4})(?::([0-9]{1,12}))?")
_SPEED = re.compile(r"(.+)=([0-9]{1,9}(?:\.[0-9]{1,9})?)")
_UNKNOWN_EXAMPLES = 1
_DEFAULT_STATE_DIR = WorkerConfig.model_fields["state_dir"].default.name


@dataclass(frozen=True)
class Census:
    """The description of the sites given on the command line."""

    groups: str = ""  # 8x5,16x3,64x1
    named: tuple[str, ...] = ()  # NAME=RANK or NAME=RANK:EXAMPLES
    probes: tuple[Path, ...] = ()
    examples: int | None = None  # for each site without its own number of examples
    is_private: bool = False  # all sites train with differential privacy
    tokens_per_second: tuple[str, ...] = ()  # NAME=NUMBER, in place of a probe's speed
    tokens: int = 1  # of an example
    rehearsed: Profile | None = None  # this machine's, for the sites that have no probe

    @property
    def named_ones(self) -> frozenset[str]:
        """The names of the explicitly named sites."""
        return frozenset({_name_of(path) for path in self.probes} | {_site(text)[0] for text in self.named})


@dataclass(frozen=True)
class ResolvedSites:
    """The resolved sites, with notes on the assumptions made about them."""

    sites: tuple[PlannedSite, ...]
    named: tuple[PlannedSite, ...]  # the subset that is named on the command line
    notes: tuple[str, ...] = ()


def sites_of(config: CoordinatorConfig, census: Census) -> ResolvedSites:
    """Return the sites in the given order, with the ranks that ranks.policy would grant. Raises ConfigError."""
    candidates = list(_candidates(census))
    notes: list[str] = []
    if not candidates:
        candidates = list(_assumed(config, census.examples))
        notes.append(
            f"No sites were given, so {len(candidates)} are assumed, based on rounds.min_clients and ranks.levels. "
            "Pass --sites 8x5,16x3, --site NAME=RANK:EXAMPLES or --probe FILE."
        )
    if census.rehearsed:
        candidates = [_like_rehearsed(each, census.rehearsed, is_private=census.is_private) for each in candidates]
    if len(candidates) > MAX_SITES:
        raise ConfigError(f"found {len(candidates)} sites; a plan supports at most {MAX_SITES}")
    if len({candidate.name for candidate in candidates}) != len(candidates):
        raise ConfigError("two sites have the same name; --sites generates the names site-1, site-2 and so on")
    if not all(candidate.knows_examples for candidate in candidates):
        notes.append(
            "Sites with unknown num_examples use the mean of the others. Pass --examples or --site NAME=RANK:EXAMPLES."
        )
    candidates = _with_speeds(candidates, census)
    rules = rules_of(config)
    sites = tuple(_granted(rules, each, order) for order, each in enumerate(candidates))
    unnamed = sites[len(census.named_ones) :] if census.groups else ()  # the others' table gives a reason
    if lowered := sorted({(each.profile.max_rank, each.rank) for each in unnamed if each.rank < each.profile.max_rank}):
        changes = ", ".join(f"{asked} to {granted}" for asked, granted in lowered)
        notes.append(f"The settings under [ranks] and adapter.global_rank lower rank {changes}.")
    return ResolvedSites(sites, sites[: len(census.named_ones)], tuple(notes))


def _like_rehearsed(candidate: PlannedSite, rehearsed: Profile, *, is_private: bool) -> PlannedSite:
    """Give a site this machine's speed and memory, and the rehearsal's number of records unless it has its own."""
    own = candidate.profile
    examples = own.num_examples if candidate.knows_examples else rehearsed.num_examples
    if not own.measured:
        speed = rehearsed.examples_per_second / (PRIVATE_STEP if is_private else 1.0)
        own = replace(rehearsed, max_rank=min(own.max_rank, rehearsed.max_rank), examples_per_second=speed)
    return replace(candidate, profile=replace(own, num_examples=examples), knows_examples=True)


def _with_speeds(candidates: list[PlannedSite], census: Census) -> list[PlannedSite]:
    by_name = {candidate.name: candidate for candidate in candidates}
    for text in census.tokens_per_second:
        match = _SPEED.fullmatch(text)
        if match is None or match[1] not in by_name or not float(match[2]):
            raise ConfigError(f"--tokens-per-second: {text!r}; expected a site's NAME=NUMBER, for example clinic=400")
        known = by_name[match[1]]
        profile = replace(known.profile, examples_per_second=float(match[2]) / census.tokens)
        by_name[known.name] = replace(known, profile=profile)
    return list(by_name.values())


def _granted(rules: Rules, site: PlannedSite, order: int) -> PlannedSite:
    if rules.rank_policy is RankPolicy.HARDWARE and site.profile.measured is None:
        # Without a probe result, the rank from the command line is used in its place.
        highest = min(site.profile.max_rank, rules.global_rank)
        rank = max((level for level in rules.rank_levels if level <= highest), default=highest)
        return replace(site, rank=rank, reason="as given; confirm with `raflora probe` at the site")
    grant = grant_rank(rules, site.name, site.profile, order)
    return replace(site, rank=grant.rank, reason=grant.reason)


def _candidates(census: Census) -> Iterator[PlannedSite]:
    named = {name: (rank, examples) for name, rank, examples in map(_site, census.named)}
    if len(named) != len(census.named):
        raise ConfigError(f"--site: a name appears twice in {', '.join(census.named)}")
    probed = {_name_of(path): path for path in census.probes}
    if len(probed) != len(census.probes):
        raise ConfigError("--probe: two files have the same site name; put each in a folder named after its site")
    for name, path in probed.items():
        yield _probed(name, path, named.pop(name, None), census)
    for name, (rank, examples) in named.items():
        yield _candidate(name, rank, examples or census.examples)
    number = 0
    for group in filter(None, census.groups.split(",")):
        rank, count = _group(group.strip())
        for _ in range(count):
            number += 1
            yield _candidate(f"site-{number}", rank, census.examples)


def _candidate(name: str, rank: int, examples: int | None) -> PlannedSite:
    """Return a site with the rank that it asks for. `_granted` then applies the policy."""
    return PlannedSite(name, rank, "", Profile(rank, examples or _UNKNOWN_EXAMPLES), examples is not None)


def _probed(name: str, path: Path, bounds: tuple[int, int | None] | None, census: Census) -> PlannedSite:
    probe = read_probe(path)
    if probe is None:
        raise ConfigError(f"--probe: {path.absolute()} does not exist; pass a file written by `raflora probe`")
    found = probe.proposal
    if found is None:
        raise ConfigError(f"{path}: the probe found no rank that fits; use a smaller model or a larger device")
    rank, given_examples = bounds or (found.lora_rank, None)
    examples = given_examples or census.examples
    slower = PRIVATE_STEP if census.is_private and not probe.is_private else 1.0
    profile = profile_of(probe, rank)
    profile = replace(
        profile, num_examples=examples or _UNKNOWN_EXAMPLES, examples_per_second=profile.examples_per_second / slower
    )
    return PlannedSite(name, rank, "", profile, examples is not None)


def profile_of(probe: Probe, rank: int) -> Profile:
    """Return the profile with which the probed machine would join at this rank, without its number of records."""
    found = probe.proposal
    memory = None
    if found is not None:
        memory = MeasuredMemory(found.line.base_bytes, found.line.bytes_per_rank, found.micro_batch, found.quantization)
    return Profile(
        max_rank=rank,
        num_examples=_UNKNOWN_EXAMPLES,
        device=probe.device,
        memory_bytes=probe.memory_bytes,
        measured=memory,
        examples_per_second=probe.examples_per_second(rank),
    )


def _name_of(path: Path) -> str:
    """Derive a site's name from its probe file.

    A renamed file gives its stem. Otherwise the name is the file's folder, or the parent of a default state_dir.
    """
    if path.name != FILE_NAME:
        return path.stem
    folder = path.absolute().parent
    return (folder.parent if folder.name == _DEFAULT_STATE_DIR else folder).name


def _group(text: str) -> tuple[int, int]:
    match = _GROUP.fullmatch(text)
    if match is None or not int(match[1]) or not int(match[2]):
        raise ConfigError(f"--sites: {text!r}; expected comma-separated RANKxCOUNT, for example 8x5,16x3,64x1")
    if int(match[2]) > MAX_SITES:
        raise ConfigError(f"--sites: {text}: a plan supports at most {MAX_SITES} sites")
    return int(match[1]), int(match[2])


def _site(text: str) -> tuple[str, int, int | None]:
    match = _SITE.fullmatch(text)
    if match is None or not int(match[2]) or (match[3] is not None and not int(match[3])):
        raise ConfigError(f"--site: {text!r}; expected NAME=RANK or NAME=RANK:EXAMPLES, for example clinic=16:4000")
    return match[1], int(match[2]), int(match[3]) if match[3] is not None else None


def _assumed(config: CoordinatorConfig, examples: int | None) -> Iterator[PlannedSite]:
    """Yield enough sites for a round and at least one per rank level. Each can train its level or the global rank."""
    levels = config.ranks.levels
    number = max(config.rounds.min_clients, len(config.ranks.levels))
    by_level = config.ranks.policy is RankPolicy.HARDWARE
    for index in range(number):
        rank = levels[index % len(levels)] if by_level else config.adapter.global_rank
        yield _candidate(f"site-{index + 1}", rank, examples)
