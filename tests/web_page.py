"""Runs `raflora web` as a subprocess, and builds realistic federations for the web dashboard to show."""

import math
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from canned_coordinator import Canned
from trainer_fork_server import without_torch

from raflora.cli.web.access_check import AccessCheck
from raflora.common.lora.codec import digest_of
from raflora.v1 import status_pb2 as pb

SECONDS = 60.0
RANKS = (4, 8, 16, 32)


@dataclass
class PageProcess:
    """The process, and the address that it printed."""

    process: subprocess.Popen[str]
    url: str

    @property
    def cookie(self) -> str:
        """The Cookie header of a browser that has opened the address."""
        token = self.url.partition("?token=")[2]
        return f"{AccessCheck(frozenset(), token).cookie}={token}"

    def said(self, words: str) -> str:
        """The next line of its log with these words."""
        assert self.process.stderr is not None
        return next(line for line in self.process.stderr if words in line)

    def has_read(self) -> None:
        """Wait until the dashboard has loaded the federation's history."""
        self.said("read: ")

    @property
    def memory_bytes(self) -> int:
        """The process's resident memory."""
        with open(f"/proc/{self.process.pid}/statm") as file:
            return int(file.read().split()[1]) * 4096


@contextmanager
def web(coordinator: str, *flags: str, is_forked: bool = True) -> Iterator[PageProcess]:
    """Run the web dashboard for this coordinator. Only a process that is not forked can be suspended."""
    program = without_torch("raflora.cli.main") if is_forked else [sys.executable, "-m", "raflora.cli.main"]
    command = [*program, "web", "--coordinator", coordinator, "--listen", "127.0.0.1:0"]
    process = subprocess.Popen([*command, *flags], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line.startswith("open "), process.communicate(timeout=SECONDS)
        yield PageProcess(process, line.removeprefix("open ").strip())
    finally:
        process.terminate()
        process.communicate(timeout=SECONDS)


def clients(number: int) -> list[pb.ClientSummary]:
    """Return this many sites, cycling through the ranks."""
    return [
        pb.ClientSummary(
            client_id=f"clinic-{place + 1:0{len(str(number))}}",
            organisation=f"clinic-{place + 1:0{len(str(number))}}",
            max_rank=RANKS[place % len(RANKS)],
            lora_rank=RANKS[place % len(RANKS)],
            rank_reason=f"declared: the site offers rank {RANKS[place % len(RANKS)]}",
            device=("NVIDIA L4", "NVIDIA T4", "NVIDIA A100", "NVIDIA RTX 4090")[place % 4],
            memory_bytes=24 << 30,
            num_examples=900 + 37 * (place % 60),
            membership="active",
            rounds_contributed=12,
            software_version="0.1.0",
            slice_bytes=RANKS[place % len(RANKS)] * 150_000,
        )
        for place in range(number)
    ]


def finished_round(number: int, sites: Sequence[pb.ClientSummary], *, evaluates: bool = True) -> pb.RoundSummary:
    """Return a round in which all sites took part, with metrics on a rising learning curve."""
    learnt = 1 - math.exp(-number / 6)
    shares = (0.52 - 0.1 * learnt, 0.24, 0.15 + 0.04 * learnt, 0.09 + 0.06 * learnt)
    summary = pb.RoundSummary(
        round=number,
        attempts=1,
        adapter_digest=digest_of(f"adapter {number}".encode()),
        partitions=[
            pb.RankPartition(
                low=low, high=high, energy_share=share, contributors=sum(s.lora_rank >= high for s in sites)
            )
            for low, high, share in zip((0, *RANKS[:-1]), RANKS, shares, strict=True)
        ],
        effective_rank=9.1 + learnt,
        contributions=[
            pb.Contribution(
                client_id=site.client_id,
                lora_rank=site.lora_rank,
                num_examples=site.num_examples,
                digest=digest_of(f"{site.client_id} {number}".encode()),
                size_bytes=site.slice_bytes,
                train_loss=1.6 - 1.1 * learnt,
                training_seconds=60 + place % 30,
            )
            for place, site in enumerate(sites)
        ],
        bytes_sent=sum(site.slice_bytes for site in sites),
        bytes_received=sum(site.slice_bytes for site in sites),
        training_seconds=95,
        aggregation_seconds=1.4,
        learning_rate=1e-3,
        train_loss=1.6 - 1.1 * learnt,
    )
    if evaluates:
        _evaluate(summary, sites, learnt)
    return summary


def _evaluate(summary: pb.RoundSummary, sites: Sequence[pb.ClientSummary], learnt: float) -> None:
    summary.evaluation_seconds = 11
    scores = [
        0.55 + 0.33 * learnt + 0.02 * math.sin(place + summary.round) - 0.01 * (place % 4)
        for place in range(len(sites))
    ]
    for site, score in zip(sites, scores, strict=True):
        summary.evaluations.add(
            client_id=site.client_id, lora_rank=site.lora_rank, num_examples=100, metrics=_metrics([score])
        )
    summary.federated_metrics.update(_metrics(scores))
    for rank in RANKS:
        of_rank = [score for score, site in zip(scores, sites, strict=True) if site.lora_rank == rank]
        if of_rank:
            summary.rank_levels.add(lora_rank=rank, clients=len(of_rank), metrics=_metrics(of_rank))


def _metrics(scores: Sequence[float]) -> dict[str, float]:
    mean = sum(scores) / len(scores)
    return {"accuracy": mean, "eval_loss": 1.9 - 1.6 * mean}


def federation(sites: int, rounds: int, *, evaluates: bool = True) -> Canned:
    """A federation in the middle of its next round."""
    known = clients(sites)
    past = [finished_round(number, known, evaluates=evaluates) for number in range(1, rounds + 1)]
    status = pb.FederationStatus(
        federation="chest-x-ray",
        software_version="0.1.0",
        phase=pb.PHASE_TRAINING,
        round=rounds + 1,
        num_rounds=max(40, rounds + 10),
        explanation=f"1 of {sites} updates, quorum {sites - 1}, deadline in 21 min; waiting for {known[0].client_id}",
        method="raflora",
        manifest_digest=digest_of(b"manifest"),
        adapter_digest=past[-1].adapter_digest if past else "",
        global_rank=32,
        quorum=max(1, sites - 1),
        deadline_seconds=1260,
        bytes_sent=3 << 30,
        bytes_received=2 << 30,
        uptime_seconds=7200,
        clients_connected=sites,
        clients_known=sites,
        base_model="google/vit-base-patch16-224",
        task="image-classification",
        security="mutual TLS: every caller presents a certificate from this federation's own CA",
        disk_bytes=900 << 20,
        disk_free_bytes=80 << 30,
        assignments=[
            pb.AssignmentStatus(
                client_id=site.client_id,
                lora_rank=site.lora_rank,
                state=pb.ASSIGNMENT_STATE_DONE if place == 1 else pb.ASSIGNMENT_STATE_WORKING,
                activity="training" if place % 5 else "uploading",
                step=20 + 7 * (place % 9),
                total_steps=90,
                train_loss=0.61,
                silent_seconds=3,
            )
            for place, site in enumerate(known)
        ],
    )
    if past:
        status.last_round.CopyFrom(past[-1])
    if past and evaluates:
        score = past[-1].federated_metrics["accuracy"]
        status.best.CopyFrom(pb.BestAdapter(round=rounds, metric="accuracy", value=score, source="federated"))
    return Canned(status=status, watched=[status], rounds=past, clients=known, keeps_watching=True)
