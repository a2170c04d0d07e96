"""The gains over local-only training that sites report: in the journal, the status and the terminal."""

import math
from dataclasses import asdict, replace

import pytest
from rich.console import Console
from rounds import ADA, BOB, after, joins, started, transition

from raflora.cli.reports.metrics_text import gains_words
from raflora.cli.watching.gain_chart import MAX_BARS, gain_chart
from raflora.cli.watching.gains import gain_of
from raflora.cli.watching.screens import clients_table, status_screen
from raflora.cli.web.overview import build_overview
from raflora.common.errors import InvalidRequest, UnknownClient
from raflora.coordinator.federation.gains import Gain, GainReported, Gains, gains_of
from raflora.coordinator.federation.requests import ReportGain
from raflora.coordinator.servicers.metrics import readings_of
from raflora.coordinator.stores.event_codec import entry_of, event_of
from raflora.v1 import status_pb2 as pb

GAIN = Gain(alone=0.80, together=0.84, home=0.90, give_or_take=0.05, kept="home")


def shown(renderable: object) -> str:
    console = Console(width=160, record=True, file=None)
    with console.capture() as captured:
        console.print(renderable)
    return captured.get()


def test_a_gain_is_kept_also_when_its_site_joins_again() -> None:
    state = after(ReportGain(ADA, GAIN), joins(ADA, max_rank=2, num_examples=11), start=started())
    assert state.clients[ADA].gain == GAIN
    assert state.clients[BOB].gain is None


def test_a_repeated_report_records_nothing() -> None:
    state = after(ReportGain(ADA, GAIN), start=started())
    assert transition(state, ReportGain(ADA, GAIN)).events == ()


@pytest.mark.parametrize(
    "wrong",
    [
        {"alone": math.nan},
        {"home": 90.0},
        {"together": -0.1},
        {"give_or_take": math.inf},
        {"kept": "mine"},
        {"metric_name": "x"},
    ],
)
def test_an_invalid_gain_is_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(InvalidRequest, match="expected"):
        transition(started(), ReportGain(ADA, replace(GAIN, **wrong)))


def test_a_gain_of_an_unknown_client_is_refused() -> None:
    with pytest.raises(UnknownClient):
        transition(started(), ReportGain("eve", GAIN))


def test_only_a_significant_difference_counts_as_better_or_worse() -> None:
    worse = replace(GAIN, alone=0.97, kept="alone")
    unclear = replace(GAIN, together=0.82, kept="together")
    found = gains_of([GAIN, worse, unclear])
    assert found == Gains(
        sites=3,
        better=1,
        worse=1,
        mean=pytest.approx((0.10 - 0.07 + 0.02) / 3),
        metric_name="accuracy",
        mean_sites=3,
        personalized_sites=2,
        global_mean=pytest.approx((0.04 - 0.13 + 0.02) / 3),
    )
    assert gains_of([]) is None


def test_only_gains_in_the_same_metric_are_averaged() -> None:
    balanced = replace(GAIN, alone=0.5, metric_name="balanced_accuracy")
    found = gains_of([GAIN, balanced, balanced])
    assert found is not None
    line = "".join(gains_words(pb.GainsSummary(**asdict(found)), 0))
    assert (
        "+40.0 points of balanced_accuracy at 2 sites with personalization, +34.0 without; 3 of 3 sites better" in line
    )
    assert event_of(entry_of(GainReported(ADA, balanced), 1, 0.0)) == GainReported(ADA, balanced)


def test_screens_and_metrics_show_the_gains() -> None:
    status = pb.FederationStatus(gains=pb.GainsSummary(sites=3, better=1, worse=1, mean=0.0167))
    line = "Gain over local-only training: +1.7 points; 1 of 3 sites better, 1 worse, 1 inconclusive"
    assert line in shown(status_screen(status))
    status.clients_known = 9
    status.last_round.evaluations.add(client_id="eve", central=True)
    assert f"{line}, 5 more did not report" in shown(status_screen(status)), "an evaluator has nothing to gain"
    readings = {reading.name: reading for reading in readings_of(status)}
    assert readings["raflora_gain_clients"].values == {("better",): 1, ("worse",): 1, ("unclear",): 1}

    chart = {"caption": f"{line}, 5 more did not report", "bars": (), "zero": 0, "scale": ""}
    assert build_overview(status)["gains"] == chart


def status_with(*gains: Gain) -> pb.FederationStatus:
    sites = [pb.SiteGain(client_id=f"[red]{place}", gain=asdict(gain)) for place, gain in enumerate(gains)]
    summary = pb.Summary(quality=pb.Answer(headline="Accuracy 84.0 %"))
    return pb.FederationStatus(summary=summary, gains=pb.GainsSummary(**asdict(gains_of(gains)), site_gains=sites))


def test_the_first_answer_draws_each_gain_from_0_with_its_interval() -> None:
    status = status_with(Gain(0.5, 0.44, 0.5, 0.02, "together"), Gain(0.5, 0.5, 0.54, 0.08, "home"))
    status.gains.site_gains[1].has_lower_loss = True
    status.clients_known = 3
    screen = shown(status_screen(status))
    first = [line.strip() for line in screen.partition("What protects it?")[0].splitlines()]
    assert first[-4:] == [
        "Gain over local-only training: -1.0 points of accuracy with personalization, -3.0 without; "
        "1 more did not report",
        "[red]0  ──██████│              -6.0 ± 2.0  worse",
        "[red]1      ────│████────────  +4.0 ± 8.0  inconclusive, lower loss",
        "Scale: -8.0 to +12.0 points. The vertical line is no gain, and the thin one the 95 % interval.",
    ]
    assert screen.count("Gain over local-only training") == 1


def test_the_chart_counts_the_sites_that_it_leaves_out_and_names_another_metric() -> None:
    chart = gain_chart(status_with(replace(GAIN, metric_name="f1"), *[GAIN] * (MAX_BARS + 1)))
    assert [bar.figure for bar in chart.bars[:2]] == ["+10.0 ± 5.0 f1", "+10.0 ± 5.0"]
    assert len(chart.bars) == MAX_BARS
    assert chart.caption.endswith("8 of 8 sites better. The 6 smallest gains")
    assert build_overview(pb.FederationStatus())["gains"] is None

    told = pb.ClientSummary(client_id="ada", gain=pb.Gain(**asdict(GAIN)))
    silent = pb.ClientSummary(client_id="bob")
    assert (gain_of(told), gain_of(silent)) == ("+10.0 ± 5.0", "-")
    assert "+10.0 ± 5.0" in shown(clients_table([told, silent]))
    assert "gain" not in shown(clients_table([silent]))
