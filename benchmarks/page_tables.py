"""The tables that `make bench` writes into benchmarks/README.md: which figures appear, and where.

A cell holds one median. Spreads, targets and all other figures stay in the CSV files under docs/performance.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from benchmarks.common.report import BenchReport, machine_of, markdown_table


@dataclass(frozen=True)
class PageTable:
    """One table of benchmarks/README.md."""

    columns: Sequence[str]
    rows: Mapping[str, Sequence[str]]  # by row label: the name of the figure in each further column


_RESULT = ("Measurement", "Result")
_AGGREGATION = PageTable(
    ("Layer and clients", "Speedup over dense SVD", "Speedup over stacked QR"),
    {
        case: (f"dense product and full SVD (FlexLoRA's way), {case}", f"stacked QR and core SVD (HLoRA's way), {case}")
        for case in ("768 x 768, 50 clients", "3072 x 3072, 10 clients", "3072 x 3072, 50 clients")
    },
)
_ERROR_AND_MEMORY = PageTable(
    _RESULT,
    {
        "Relative excess error over the optimal truncation, largest case above": (
            "error over the optimal truncation, real, 50 clients, 3072 x 3072",
        ),
        "Memory growth for two layers of LLaMA-3.2-3B, 10 clients": ("memory, 10 clients",),
        "Memory growth for the same layers, 1,000 clients": ("memory, 1000 clients",),
    },
)
_RIVALS = PageTable(
    ("Implementation", "768 x 768 layer", "1024 x 3072 layer"),
    {
        name: (f"{name}, 768x768, 50 clients", f"{name}, 1024x3072, 50 clients")
        for name in (
            "chorus-fl, FedEx-LoRA",
            "NVIDIA FLARE, weighted accumulator",
            "Flower, FedAvg",
            "Flower, FedAvg in place with decoding",
        )
    },
)
_TRANSFER = PageTable(
    _RESULT,
    {
        "Upload throughput, 256 MB, hashed and synced to disk": ("upload of 256 MB, hashed and durable",),
        "Download throughput, hashed and written to a file": ("download of 256 MB, hashed and in a file",),
        "Download throughput, data discarded": ("download of 256 MB into nothing",),
        "Coordinator memory growth during eight concurrent 500 MB uploads": ("8 uploads of 500 MB at once: growth",),
        "Bytes sent for a bfloat16 adapter after compression": ("bytes on the wire, bf16 as byte planes",),
    },
)
_ROUNDS = PageTable(
    ("Round", "raFLoRA, wall time", "Flower, wall time", "raFLoRA, CPU time", "Flower, CPU time"),
    {
        label: (f"{case}, ours", f"{case}, Flower's", f"{case}, ours, CPU", f"{case}, Flower's, CPU")
        for label, case in {
            "Empty": "empty round of 2 workers",
            "10 MB each way": "round of 2 workers, 10 MB each way",
            "50 MB each way": "round of 2 workers, 50 MB each way",
        }.items()
    },
)
_IDLE_WORKERS = PageTable(
    ("Coordinator with 1,000 idle workers", "Result"),
    {
        "CPU usage": ("1,000 workers that wait: CPU",),
        "Memory per worker": ("1,000 workers that wait: memory each",),
    },
)
TABLES: Mapping[str, Sequence[PageTable]] = {
    "aggregation": (_AGGREGATION, _ERROR_AND_MEMORY),
    "rivals": (_RIVALS,),
    "transfer": (_TRANSFER,),
    "rounds": (_ROUNDS, _IDLE_WORKERS),
}


def markdown_of(report: BenchReport, part: str) -> str:
    """Render one part's tables and the hardware. A figure that the report lacks appears as "not measured"."""
    measured = {figure.name: figure.quantity for figure in report.parts[part] if figure.is_measured}
    blocks = []
    for table in TABLES[part]:
        rows = [(label, *(measured.get(name, "not measured") for name in names)) for label, names in table.rows.items()]
        blocks.append(markdown_table(table.columns, rows))
    return "\n\n".join([*blocks, f"Hardware: {machine_of(report.setting)}."])
