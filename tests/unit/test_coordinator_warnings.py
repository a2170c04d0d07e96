"""Operator warnings, tested on hand-made histories. A healthy run must never trigger one."""

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path

import pytest
from coordinators import config_of
from rounds import ADA, BOB, CEM, RANKS, after, claims, evicts, fails, lost, started, tick

from raflora.coordinator.aggregation.clipping import Clipped, Clipping
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.report import RankPartition, RoundReport
from raflora.coordinator.federation.requests import Leave, Request, Revoke, SetRank
from raflora.coordinator.federation.rounds import Contribution, RoundRecord, Update
from raflora.coordinator.federation.state import REVOKED, Membership, Phase, State
from raflora.coordinator.watching.warnings import (
    initialization_warnings,
    training_warnings,
    uncovered_rounds,
    warnings_of,
)

PAPER = MethodOptions("raflora")
EVERYBODY = (ADA, BOB, CEM)
PARTITIONS = (RankPartition(0, 2, 0.5, 3, 3.0), RankPartition(2, 4, 0.3, 2, 2.0), RankPartition(4, 8, 0.2, 1, 1.0))
ALONE = "one client alone trains ranks 5-8"
DIVERGES = "the global adapter seems to diverge"


def record(number: int, clients: Sequence[str] = EVERYBODY, *, norm: float = 1.0, **losses: float) -> RoundRecord:
    """Return a finished round. `losses` is keyed by client ID."""
    contributions = tuple(
        Contribution(c, RANKS[c], Update(f"{c}-{number}", 100, 10, {"train_loss": losses[c]} if c in losses else {}))
        for c in clients
    )
    report = RoundReport(PARTITIONS, 0.5, 5.5, 7, norm**2, 0.0, norm)
    text = json.dumps({"report": report.to_json(), "aggregation_seconds": 0.25})
    return RoundRecord(number, 1, f"adapter-{number}", 10.0, 40.0, 41.0, contributions, text)


def run(norms: Sequence[float], losses: Sequence[float]) -> list[RoundRecord]:
    return [
        record(i + 1, [CEM, CEM], norm=norm, cem=loss) for i, (norm, loss) in enumerate(zip(norms, losses, strict=True))
    ]


def geometric(first: float, per_ten_rounds: float, rounds: int) -> list[float]:
    return [first * per_ten_rounds ** (i / 10) for i in range(rounds)]


def about(history: Sequence[RoundRecord], options: MethodOptions = PAPER) -> list[str]:
    return [sign.about for sign in training_warnings(history, options)]


def federation(*rounds: RoundRecord) -> State:
    return replace(started(num_rounds=9), round=len(rounds), history=rounds)


# ---------------------------------------------------------------- divergence


def diverging(rounds: int = 40) -> list[RoundRecord]:
    """The run of raFLoRA at a constant learning rate of 1e-2: norms 28, 86, 281 and 1131 at rounds 10, 20, 30, 40."""
    falling = [4.0 - 0.29 * i for i in range(10)]
    rising = [1.07 + 0.035 * i for i in range(30)]
    return run(geometric(10.0, 3.3, 40)[:rounds], (falling + rising)[:rounds])


def test_a_doubling_norm_with_a_rising_loss_warns_from_round_twenty() -> None:
    assert [DIVERGES in about(diverging(rounds)) for rounds in (19, 20, 30, 40)] == [False, True, True, True]
    (sign,) = training_warnings(diverging(20), PAPER)
    assert sign.sentence == (
        "the global adapter seems to diverge: rounds 10 to 20 took its norm from 29.3 to 96.6, the training loss from "
        "1.14 to 1.32; lower training.learning_rate with `raflora set` and run `raflora rollback ROUND`, or start the "
        "next federation with method raflora and an aggregation.weight_floor (such as 0.3)"
    )


@pytest.mark.parametrize("method", ["flexlora", "fedit"])
def test_the_advice_fits_the_method(method: str) -> None:
    (sign,) = training_warnings(diverging(), MethodOptions(method))
    assert sign.sentence.endswith("lower training.learning_rate with `raflora set` and run `raflora rollback ROUND`")


@pytest.mark.parametrize("per_ten_rounds", [1.3, 1.6])
def test_a_healthy_run_never_triggers_a_warning(per_ten_rounds: float) -> None:
    # A round's mean loss depends on the sampled clients, so it falls overall but not in every round.
    losses = [3.0 * 0.95**i + 0.3 * math.sin(i) for i in range(60)]
    history = run(geometric(10.0, per_ten_rounds, 60), losses)
    assert all(about(history[:rounds]) == [] for rounds in range(61))


def test_a_rising_loss_alone_is_not_divergence() -> None:
    assert about(run(geometric(10.0, 1.6, 40), [1.0 + 0.05 * i for i in range(40)])) == []


def test_a_growing_norm_alone_is_not_divergence() -> None:
    assert about(run(geometric(10.0, 4.0, 40), [3.0 * 0.95**i for i in range(40)])) == []


def test_growth_in_the_first_ten_rounds_is_ignored() -> None:
    norms = [*geometric(0.001, 1e4, 10), *geometric(4.0, 1.4, 10)]
    assert about(run(norms, [1.0 + 0.05 * i for i in range(20)])) == []


def test_clients_that_report_no_loss_trigger_no_warning() -> None:
    silent = [record(i + 1, [CEM, CEM], norm=3.0**i) for i in range(30)]
    assert about(silent) == []
    halves = [*silent[:25], *diverging()[25:30]]
    assert about(halves) == []


def test_growth_from_a_zero_adapter_triggers_no_warning() -> None:
    assert about(run([0.0] * 15 + [1.0] * 15, [1.0 + 0.1 * i for i in range(30)])) == []


# ---------------------------------------------------------------- clipped updates


def clipping(number: int, **times: float) -> RoundRecord:
    """A round in which these clients' updates were clipped."""
    clipped = tuple(Clipped(client_id, 0, 4, how_far) for client_id, how_far in times.items())
    plain = record(number, [CEM, CEM])
    body = json.loads(plain.report_json)
    body["report"]["clipping"] = asdict(Clipping(0.5, max(times.values(), default=1.0), clipped))
    return replace(plain, report_json=json.dumps(body))


def test_a_clipped_site_is_named_for_ten_rounds() -> None:
    history = [clipping(1, bob=900.0), clipping(2, bob=1234.5), *(clipping(number) for number in range(3, 12))]
    (sign,) = training_warnings(history[:2], PAPER)
    assert sign.sentence == (
        "an update of bob was clipped in round 2: it changed ranks 1-4 1,200 times as much as usual; look at "
        "that site's data, optimizer and machine, or remove the site"
    )
    assert [about(history[:rounds]) for rounds in (10, 11)] == [[sign.about], [sign.about]]
    assert about([*history, clipping(12)]) == []


def test_at_most_three_clipped_sites_are_named() -> None:
    told = about([clipping(1, **{f"site-{number}": 9.0 for number in range(5)})])
    assert told == [
        *(f"an update of site-{number} was clipped" for number in range(3)),
        "updates of many sites were clipped",
    ]


# ---------------------------------------------------------------- partitions trained by one client


def test_a_lone_owner_triggers_a_warning_with_advice_after_three_rounds() -> None:
    history = [record(number) for number in range(1, 4)]
    assert (about(history[:2]), about(history)) == ([], [ALONE])
    (sign,) = training_warnings(history, PAPER)
    assert sign.sentence == (
        "ranks 5-8 had at most one client in each of the last 3 rounds, so its noise is not averaged out: let "
        "more clients of rank 8 take part, or start the next federation with method raflora and an "
        "aggregation.weight_floor (such as 0.3)"
    )
    assert training_warnings([*history, record(4)], PAPER) == (sign,), "the warning stays the same"


def test_partitions_of_the_same_lone_owner_are_one_warning() -> None:
    assert about([record(number, [ADA, CEM]) for number in range(1, 4)]) == ["one client alone trains ranks 3-8"]


def test_a_partition_that_is_sometimes_untrained_still_has_a_lone_owner() -> None:
    history = [record(1, [ADA, BOB, BOB]), record(2, [ADA, BOB, BOB]), record(3)]
    assert about(history) == [ALONE]
    assert about([record(number, [ADA, BOB, BOB]) for number in (1, 2, 3)]) == []


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (MethodOptions("rb-lora"), [ALONE]),
        (MethodOptions("raflora", shrinkage="effective-owners", kappa=0.0), [ALONE]),
        (MethodOptions("raflora", weight_floor=0.25), []),
        (MethodOptions("raflora", shrinkage="sqrt-share"), []),
        (MethodOptions("raflora", shrinkage="effective-owners"), []),
        (MethodOptions("flexlora"), []),
    ],
)
def test_methods_that_bound_a_lone_owner_trigger_no_warning(options: MethodOptions, expected: list[str]) -> None:
    assert about([record(number) for number in range(1, 4)], options) == expected


def test_a_federation_of_one_client_has_no_lone_owner() -> None:
    assert about([record(number, [CEM]) for number in range(1, 6)]) == []


# ---------------------------------------------------------------- untrained partitions and pauses


def rank_warnings(state):
    """Return the warnings besides that of the site which is missing from the latest round."""
    return [each for each in warnings_of(state, PAPER) if "has no update of cem" not in each]


def test_an_untrained_partition_triggers_a_warning() -> None:
    rounds = [record(1, [CEM, CEM]), *(record(number, [ADA, BOB, BOB]) for number in (2, 3))]
    assert rank_warnings(federation(*rounds)) == []
    rounds.append(record(4, [ADA, BOB, BOB]))
    told = "ranks 5-8 were not trained by any client for 3 rounds: cem ({})"
    assert rank_warnings(federation(*rounds)) == [], "cem may be new or not sampled"
    failing = after(claims(CEM), fails(CEM, "out_of_memory: rank 8"), start=federation(*rounds))
    assert rank_warnings(failing) == [told.format("failed: out_of_memory")]
    assert rank_warnings(after(lost(CEM), start=federation(*rounds))) == [told.format("lost")]
    assert rank_warnings(after(Leave(CEM), start=federation(*rounds))) == [told.format("left")]
    assert uncovered_rounds(rounds) == {(0, 2): 0, (2, 4): 0, (4, 8): 3}


@pytest.mark.parametrize("act", [evicts(CEM), Revoke(CEM, REVOKED), SetRank(CEM, 4)])
def test_a_rank_that_no_site_has_triggers_no_warning(act: Request) -> None:
    rounds = [record(1), *(record(number, [ADA, BOB, BOB]) for number in (2, 3, 4))]
    assert rank_warnings(after(act, start=replace(federation(*rounds), open=None, phase=Phase.TRAINING))) == []


def test_a_federation_that_paused_itself_triggers_a_warning() -> None:
    state = after(tick(100.0), tick(200.0), start=started(max_attempts=1))
    (warning,) = warnings_of(state, PAPER)
    assert warning == "the federation paused itself", "the status line already gives the reason"
    assert "`raflora resume`" in warnings_of(state, PAPER)[warning]
    assert warnings_of(started(), PAPER) == {}


def test_a_federation_without_rounds_has_no_warnings() -> None:
    assert training_warnings([], PAPER) == ()
    assert uncovered_rounds([]) == {}


def test_a_warning_keeps_its_key_while_its_numbers_change() -> None:
    (one,) = training_warnings(diverging(21), PAPER)
    (other,) = training_warnings(diverging(22), PAPER)
    assert one.about == other.about
    assert one.sentence != other.sentence


# ---------------------------------------------------------------- before initialization


def test_an_authenticated_federation_warns_if_the_first_worker_decides_the_model(tmp_path: Path) -> None:
    config = config_of(tmp_path, server__identity={"folder": str(tmp_path)})
    open_to_all = config.model_copy(update={"adapter": config.adapter.model_copy(update={"spec": None})})
    (sentence,) = initialization_warnings(open_to_all, is_founded=False)
    assert "model.base_model_digest" in sentence
    assert initialization_warnings(open_to_all, is_founded=True) == ()
    model = config.model.model_copy(update={"base_model_digest": "0" * 64})
    assert initialization_warnings(open_to_all.model_copy(update={"model": model}), is_founded=False) == ()
    adapter = config.adapter.model_copy(update={"spec": tmp_path / "spec.json"})
    assert initialization_warnings(config.model_copy(update={"adapter": adapter}), is_founded=False) == ()
    assert initialization_warnings(config_of(tmp_path), is_founded=False) == ()


def test_a_site_that_has_finished_is_not_called_lost() -> None:
    rounds = [record(1), *(record(number, [ADA, BOB, BOB]) for number in (2, 3, 4))]
    finished = replace(federation(*rounds), open=None, phase=Phase.FINISHED)
    gone = replace(finished.clients[CEM], membership=Membership.LOST, heard_at=rounds[-1].published_at)
    assert rank_warnings(finished.with_client(gone)) == []
    assert len(rank_warnings(finished.with_client(replace(gone, heard_at=gone.heard_at - 1)))) == 1


def test_a_rank_that_is_too_rare_for_a_secure_sum_is_not_blamed_on_a_lost_site() -> None:
    rounds = [record(1), *(record(number, [ADA, BOB, BOB]) for number in (2, 3, 4))]
    state = after(lost(CEM), start=federation(*rounds))
    assert rank_warnings(replace(state, rules=replace(state.rules, caps_rare_ranks=True, min_organisations=3))) == []
