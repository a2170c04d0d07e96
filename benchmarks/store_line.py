"""Measure a round with and without PostgreSQL and an object store: `python -m benchmarks.store_line URL`.

URL is s3://BUCKET/PREFIX. The prefix must be empty, and the benchmark empties it again. The environment names the
store as for a coordinator (docs/how-to/object-store.md), and the store must use plain HTTP. Time, memory and traffic
are those of the coordinator process in the last round, until every client has its next task. Updates are synthetic.
"""

import argparse
import asyncio
import json
import math
import os
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from rich.console import Console

from benchmarks.common.machine import setting
from benchmarks.common.processes import set_up
from benchmarks.common.report import in_words, print_table
from benchmarks.store_rounds import ENDPOINT, Federation, RoundCost, measure
from raflora.common.system.processes import raise_limit
from raflora.coordinator.stores.object_store.bucket import Bucket
from raflora.coordinator.stores.object_store.owner import OWNER_FILE

_SAYS = Console(stderr=True)
_ARMS = {"disk": "its disk", "journal": "PostgreSQL", "store": "a store", "direct": "a store that sites use"}
_COLUMNS: Mapping[str, Callable[[RoundCost], str]] = {
    "round s": lambda cost: f"{cost.seconds:,.1f}",
    "of it fetching s": lambda cost: f"{cost.fetching_seconds:,.1f}",
    "CPU s": lambda cost: f"{cost.cpu_seconds:,.1f}",
    "peak MiB": lambda cost: f"{cost.peak_mib:,.0f}",
    "MB in": lambda cost: f"{cost.in_bytes / 1e6:,.1f}",
    "MB out": lambda cost: f"{cost.out_bytes / 1e6:,.1f}",
    "calls repeated": lambda cost: f"{cost.repeated_calls:,}",
}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the benchmark and print the results."""
    parser = _parser()
    given = parser.parse_args(arguments)
    if min(*given.clients, given.modules, given.rounds) < 1 or not given.line > 0:
        parser.error("--clients, --modules and --rounds are 1 at least, and --line is above 0")
    if "journal" in (given.only or ()) and not given.journal:
        parser.error("--only journal needs --journal")
    if not os.environ.get(ENDPOINT, "").startswith("http://"):
        parser.error(f"{ENDPOINT} must name the store, as http://HOST:PORT")
    bucket = Bucket(given.url)
    if bucket.read(OWNER_FILE) or bucket.objects():
        parser.error(f"{given.url} is in use, and would be emptied: name a prefix with nothing below it")
    set_up()
    raise_limit()
    where = setting()
    arms = given.only or [arm for arm in _ARMS if given.journal or arm != "journal"]
    asked = {(clients, arm): _federation(given, clients, arm) for clients in given.clients for arm in arms}
    costs = {case: _measured(federation, case[1], bucket) for case, federation in asked.items()}
    update_bytes = next(iter(asked.values())).update_bytes
    if given.format == "json":
        rounds = [{"clients": clients, "arm": arm, **asdict(cost)} for (clients, arm), cost in costs.items()]
        print(json.dumps({"setting": where, "update_bytes": update_bytes, "rounds": rounds}, indent=1))
        return
    rows = [
        (_ARMS[arm], f"{clients:,}", *(cell(cost) for cell in _COLUMNS.values()))
        for (clients, arm), cost in costs.items()
    ]
    print_table(("storage", "clients", *_COLUMNS), rows)
    print(f"updates of {update_bytes / 1e6:.1f} MB; {in_words(where)}")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.store_line",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("url")
    parser.add_argument(
        "--clients",
        type=int,
        nargs="+",
        default=[10],
        help="numbers of clients; each client needs three file descriptors (default: 10)",
    )
    parser.add_argument("--modules", type=int, default=25, help="adapted layers, 0.1 MB each (default: 25)")
    parser.add_argument("--rounds", type=int, default=2, help="rounds; only the last is measured (default: 2)")
    parser.add_argument(
        "--line",
        type=float,
        default=math.inf,
        help="the coordinator's bandwidth in Mbit/s each way (default: unlimited)",
    )
    parser.add_argument(
        "--journal", default="", help="PostgreSQL URL for all arms except `disk`; the journals are not deleted"
    )
    parser.add_argument(
        "--only", nargs="+", choices=tuple(_ARMS), help="arms to run; in `direct`, sites use the object store directly"
    )
    parser.add_argument("--format", choices=("text", "json"), default="text", help="output format (default: text)")
    return parser


def _federation(given: argparse.Namespace, clients: int, arm: str) -> Federation:
    on_disk = Federation(clients, given.modules, given.rounds, line_bytes_per_second=given.line * 1e6 / 8)
    if arm == "disk":
        return on_disk
    blobs = "" if arm == "journal" else given.url
    return replace(on_disk, journal=given.journal, blobs=blobs, is_direct=arm == "direct")


def _measured(federation: Federation, arm: str, bucket: Bucket) -> RoundCost:
    """Measure one federation, and empty the prefix even if the measurement fails."""
    what = f"{federation.clients:,} clients, {_ARMS[arm]}"
    try:
        with _SAYS.status(what) as status, tempfile.TemporaryDirectory(prefix="raflora-line-") as folder:
            cost = asyncio.run(measure(Path(folder), federation, lambda how: status.update(f"{what}: {how}")))
    finally:
        bucket.delete([OWNER_FILE, *(name for names in bucket.objects().values() for name in names)])
    _SAYS.print(f"{what}: {cost.seconds:,.1f} s", highlight=False)
    return cost


if __name__ == "__main__":
    main()
