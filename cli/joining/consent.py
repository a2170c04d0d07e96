"""The question whether a site joins, and the record of all that it has agreed to send. That holds no record's text."""

import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from raflora.cli.joining.lines import Line, for_output, print_section, section
from raflora.cli.joining.preview import privacy_lines, upload_lines
from raflora.cli.joining.worker_settings import Settings
from raflora.common.errors import ConfigError
from raflora.common.system.durable import write_durably
from raflora.common.text import disclosure
from raflora.common.text.timestamps import format_timestamp
from raflora.worker.agent.guard.agreed_protection import CONSENT_FILE
from raflora.worker.agent.messages import HandshakeResult
from raflora.worker.config import WorkerConfig

_GAIN = "policy.may_send_gain"
_SHORT_GAIN = "your gain (scores alone and together), readable even with secure aggregation"
_WIDTH = 100


@dataclass(frozen=True)
class Summary:
    """What the site is shown before the list of its uploads. Only `header` is free of its records' texts."""

    header: Sequence[str]
    examples: Sequence[str]
    counts: Sequence[str]


def ask_consent(config: WorkerConfig, handshake: HandshakeResult, summary: Summary, *, yes: bool) -> Settings:
    """Show what leaves the site, and record the consent. Return the answer on the gain. Raises ConfigError."""
    terms = {"uploads": [*upload_lines(config, handshake)], "privacy": [*privacy_lines(config, handshake)]}
    sections = {"counts": summary.counts, **terms}
    for heading, lines in sections.items():
        print_section(heading, for_output(lines))
    if sys.stdout.isatty():
        now = "" if yes else "answer ?, or later: "
        print_section("full list", [f"{now}raflora privacy {shlex.quote(str(config.state_dir))} --more"])

    def show_all() -> None:
        print(*summary.header, *summary.examples, sep="\n")
        for heading, lines in sections.items():
            print_section(heading, lines)

    _confirm(show_all, yes=yes)
    gain = _gain_consent(config, yes=yes)
    optional = [disclosure.GAIN] if gain.get(_GAIN) is True else []
    record_consent(config.state_dir, summary.header, {**terms, "optional": optional})
    return gain


def record_consent(state_dir: Path, header: Iterable[str], sections: Mapping[str, Sequence[str]]) -> None:
    """Add a consent to the record, after all earlier ones."""
    body = (text for heading, lines in sections.items() for text in section(heading, lines, _WIDTH))
    entry = "\n".join([*section("agreed", [format_timestamp(time.time())], _WIDTH), *header, *body])
    text = "\n".join(filter(None, (read_consent(state_dir), f"{entry}\n")))
    write_durably(state_dir / CONSENT_FILE, text.encode(errors="replace"))


def read_consent(state_dir: Path) -> str:
    """Return the record, which is empty if the site has not joined with `--join`."""
    file = state_dir / CONSENT_FILE
    return file.read_text(encoding="utf-8", errors="replace") if file.exists() else ""


def _confirm(show_all: Callable[[], None], *, yes: bool) -> None:
    """Ask the user to confirm. Raises ConfigError if the user declines or there is no terminal."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise ConfigError("cannot ask for confirmation without a terminal; if the summary is correct, add --yes")
    if not _agrees("Join with these settings? [y/N] ", show_all):
        raise ConfigError(
            "not joining; to try again from this folder, use --set data.KEY=VALUE to choose other columns, or --model "
            "for another model folder. If you stay out, tell the operator, since round 1 waits for invited sites"
        )


def _gain_consent(config: WorkerConfig, *, yes: bool) -> Settings:
    """Ask whether the operator may see the site's comparison, unless that is settled. --yes does not consent to it."""
    policy = config.policy
    is_compared = config.home != "off" and not config.evaluator
    if policy.may_send_gain is not None or not (is_compared and policy.may_send_metrics) or policy.privacy:
        return {}
    if yes:
        print_section("your gain", [f"stays at this site (to show it to the operator: --set {_GAIN}=true)"])
        return {}
    print_section("optional", for_output([Line(disclosure.GAIN, _SHORT_GAIN)]))
    show_all = partial(print_section, "optional", [disclosure.GAIN])
    return {_GAIN: _agrees("May the operator see this? [y/N] ", show_all)}


def _agrees(question: str, show_all: Callable[[], None]) -> bool:
    while (answer := _prompt(question).strip().casefold()) == "?":
        show_all()
    return answer in ("y", "yes")


def _prompt(question: str) -> str:
    """Read a line from the user. Ctrl-C interrupts at once, whereas asyncio's handler would wait for the input."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return input(question)
    finally:
        signal.signal(signal.SIGINT, before)
