"""Measure the cost of secure aggregation: `python -m benchmarks.masked_sums`.

The first part times the masking of one site's vector and the unmasking of the sum, for 50 million parameters and ten
sites on one CPU core. The second part times a round of ten workers with small updates and no training, with and
without secure aggregation. The variants run alternately, and each figure is the median of five repetitions.
"""

import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.common.processes import set_up
from benchmarks.common.stand_in import layers_of
from benchmarks.common.turns import Median, take_turns, timed, wall_ratio
from benchmarks.rounds.ours import RoundKind, our_rounds
from raflora.common.lora.adapter import Adapter, Factors, initial_adapter
from raflora.common.lora.codec import Layout, encode
from raflora.common.secure_aggregation.crypto import public_of
from raflora.common.secure_aggregation.messages import read_revealed_shares, read_shares
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster
from raflora.coordinator.aggregation.secure_aggregation import MaskedInputs, mean_change
from raflora.worker.agent.secure_aggregation.secrets import Secrets, agree_on_sharers, reveal_shares, share
from raflora.worker.agent.secure_aggregation.vector import KeptTraining, write_vector

TURNS = 5
SITES = 10
RANK = 64
LARGE = layers_of(96, 4096)
_ATTEMPT = Attempt("0" * 64, 1, 1)


@dataclass(frozen=True)
class _LargeSum:
    """The prepared inputs for masking and unmasking one large sum."""

    roster: Roster
    kept: Secrets  # of the site that is measured
    trained: KeptTraining
    inputs: MaskedInputs


def main() -> None:
    """Run the benchmark and print the results."""
    set_up()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        folder = Path(name)
        large = _prepared(folder)
        names = frozenset(large.roster.places)
        work = {
            "mask": timed(lambda: write_vector(folder / "again", large.trained, large.kept, large.roster, names)),
            "unmask": timed(lambda: mean_change(large.inputs, LARGE, RANK)),
        }
        turns = take_turns(work, TURNS, warm_ups=0)
    mask, unmask = (Median.of(turn.cpu_seconds for turn in turns[name]) for name in work)
    numbers = RANK * sum(m.out_features + m.in_features for m in LARGE.modules)
    print(f"{numbers / 1e6:.0f} million parameters, {SITES} sites, one CPU core:")
    print(f"  masking at a site                {mask:.2f} s   (target: 2 s)")
    print(f"  unmasking, one site dropped      {unmask:.2f} s   (target: 3 s)")
    with tempfile.TemporaryDirectory() as name, ExitStack() as running:
        kinds = {"masked": RoundKind(SITES, is_masked=True, num_rounds=3), "open": RoundKind(SITES, num_rounds=3)}
        rounds = {kind: running.enter_context(our_rounds(Path(name, kind), kinds[kind])).turn for kind in kinds}
        turns = take_turns(rounds, TURNS)
    masked, opened = (Median.of(1000 * turn.wall_seconds for turn in turns[kind]) for kind in kinds)
    print(f"a round of {SITES} sites with small updates, without training:")
    print(f"  secure {masked:.0f} ms, plain {opened:.0f} ms: {wall_ratio(*turns.values()):.1f} times   (target: 2)")


def _prepared(folder: Path) -> _LargeSum:
    """Prepare a sum in which all sites send the same vector, because the cost does not depend on the values."""
    names = [f"site-{number}" for number in range(SITES)]
    kept = {name: Secrets.new(_ATTEMPT, name, "") for name in names}
    members = tuple(
        Member(name, name, RANK, 100, 1.0, public_of(kept[name].channel_key), public_of(kept[name].mask_key))
        for name in names
    )
    roster = Roster(_ATTEMPT, members, limit=0.1)
    shared = {name: share(secrets, roster) for name, secrets in kept.items()}
    messages = {member.client_id: read_shares(shared[member.client_id].shares, roster, member) for member in members}
    slice_path = folder / "slice"
    update = folder / "update"
    vector = folder / "vector"
    start = initial_adapter(LARGE, RANK, seed=0)
    slice_path.write_bytes(encode(start))
    moved = {name: Factors(f.lora_A + np.float32(1e-3), f.lora_B) for name, f in start.modules.items()}
    update.write_bytes(encode(Adapter(moved, {})))
    trained = KeptTraining(slice_path, update, Layout(LARGE, RANK), 1.0, train_loss=None)
    first = agree_on_sharers(shared[names[0]], roster, names)
    arrived = names[1:]
    write_vector(vector, trained, first, roster, frozenset(names))
    openings = {}
    for name in arrived:
        ready = agree_on_sharers(shared[name], roster, names)
        _, opening = reveal_shares(ready, roster, {peer: messages[peer].sealed[name] for peer in names}, arrived)
        openings[name] = read_revealed_shares(opening.to_bytes(), roster, names, arrived, name)
    digests = {name: message.seed_digests for name, message in messages.items()}
    return _LargeSum(roster, first, trained, MaskedInputs(roster, digests, dict.fromkeys(arrived, vector), openings))


if __name__ == "__main__":
    main()
