"""How `raflora probe` reports its measurements."""

from pathlib import Path

import pytest

from raflora.cli.planning.probe_screen import ProbeReport, as_json
from raflora.worker.agent.profiling.measurement import Measurement, Probe, Proposal, fit_memory
from raflora.worker.agent.profiling.proposal import SearchResult, SearchSpace
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig

MIB = 1 << 20


def proposed(folder: Path, peaks: dict[int, int]) -> str:
    """Return the proposal sentence for the given peak memory in MiB at each rank."""
    measured = tuple(
        Measurement(lora_rank=rank, micro_batch=2, peak_bytes=peak * MIB, seconds_per_step=0.5)
        for rank, peak in peaks.items()
    )
    line = fit_memory(measured)
    rank = max(peaks)
    proposal = Proposal(lora_rank=rank, micro_batch=2, examples_per_second=4.0, line=line)
    settings = WorkerConfig(state_dir=folder, model=ModelConfig(path="x"), data=DataConfig(train="x.csv"))
    space = SearchSpace(tuple(peaks), 2, None, ("none",), (False,), 0.9)
    probe = Probe(
        base_model_digest="ab" * 32,
        task="causal-lm",
        target_modules=("q_proj",),
        modules_to_save=(),
        lora_dropout=0.0,
        batch_size=2,
        max_length=32,
        dtype="auto",
        memory_batch=None,
        device="cpu",
        memory_bytes=8192 * MIB,
        memory_share=0.9,
        measurements=measured,
        proposal=proposal,
    )
    advice = as_json(ProbeReport(settings, space, SearchResult(None, tuple(peaks), measured, (), proposal), probe))[
        "advice"
    ]
    assert isinstance(advice, list)
    return str(advice[0])


@pytest.mark.parametrize(
    "peaks",
    [
        {8: 300, 64: 300},  # zero slope
        {8: 305, 64: 300},  # negative slope
        {8: 300, 32: 310, 64: 304},  # 4 MiB in total, less than the fit error
    ],
)
def test_a_slope_within_the_noise_is_not_reported_as_a_number(tmp_path: Path, peaks: dict[int, int]) -> None:
    said = proposed(tmp_path, peaks)
    assert said.endswith("MiB; the memory per additional rank is too small to measure")
    assert "0 B" not in said


def test_a_measurable_slope_is_reported(tmp_path: Path) -> None:
    assert proposed(tmp_path, {8: 300, 64: 356}).endswith("; 292.0 MiB plus 1.0 MiB per rank")
    said = proposed(tmp_path, {8: 300, 32: 327, 64: 356})
    assert said.endswith("; 292.0 MiB plus 1.0 MiB per rank (fit error at most 0.9 %)")
