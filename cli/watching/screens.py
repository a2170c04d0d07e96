"""Rendering of status messages as rich renderables, shared by all commands.

All functions are pure: they do not print, read a clock or use a connection. Strings from the network are always
sanitized with `plain`.
"""

import math
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from raflora.cli.reports.screens import metrics_screen
from raflora.cli.support.formatting import NOTHING, counted, decimals, human_seconds, named, percent, plain, rank_range
from raflora.cli.support.output import open_table
from raflora.cli.watching.evaluation_screen import best_line, eval_loss, evaluation_lines, headline, headline_names
from raflora.cli.watching.gain_chart import gain_chart
from raflora.cli.watching.gains import chart_screen, gain_of
from raflora.cli.watching.summary import QUALITY, answers_in, shown_forecast, shown_reports
from raflora.cli.watching.training_screen import training_lines
from raflora.common.text.formatting import human_bytes
from raflora.v1 import status_pb2

BAR_WIDTH = 40
_STEPS_WIDTH = 16
_COMPARISON_WIDTH = 24
_ID_WIDTH = 24  # longer client names are wrapped
_REASON_WIDTH = 40  # minimum; with less space the rank reason is hidden
_FAILURE_WIDTH = 30  # minimum; other columns are dropped to keep it
_ANY_WIDTH = 10_000  # effectively unlimited, for measuring a table's natural width
_FULL = "█"
_SLIVER = "▏"

Partitions = Sequence[status_pb2.RankPartition]


def status_screen(
    status: status_pb2.FederationStatus, notice: str = "", *, is_brief: bool = False, shows_more: bool = False
) -> Group:
    """Render the full status. `notice` is a message about the connection, such as "reconnecting ..."."""
    is_over = status.phase == status_pb2.PHASE_FINISHED
    summary = summary_table(status, is_brief=is_brief and not is_over, shows_more=shows_more)
    parts: list[RenderableType] = [federation_header(status), Text(), summary]
    parts += [Text()] if status.warnings or notice else []
    parts += [Text(warning_line(status, warning), style="yellow") for warning in status.warnings]
    if notice:
        parts.append(Text(notice, style="bold yellow"))
    if status.assignments:
        parts += [Text(), assignments_table(status.assignments)]
    reports = shown_reports(status)
    parts += [metrics_screen(one, is_brief=is_brief) for one in reports if one.round == reports[0].round]
    last = status.restored_round if status.HasField("restored_round") else status.last_round
    if last.round:
        parts.append(Text())
        if len(last.partitions) > 1:  # a single partition has all the energy
            title = Text(f"Energy per rank partition after round {last.round}", style="bold")
            parts += [title, energy_bars(last.partitions, rounds=last.round), spectrum_line(last)]
        parts += [round_line(last, status.num_rounds), *evaluation_lines(last, is_one_model=status.whole_adapter)]
    if status.HasField("best"):
        parts.append(best_line(status))
    parts += [*training_lines(status), Text(), traffic_line(status)]
    return Group(*parts, *_closing_lines(status))


def _closing_lines(status: status_pb2.FederationStatus) -> list[Text]:
    parts = []
    if status.security:
        is_open = status.security.startswith("INSECURE")
        parts.append(Text(f"Connections: {plain(status.security)}", style="bold red" if is_open else "dim"))
    privacy = "" if status.summary.mode in ("secure", "private") else status.privacy  # which would repeat the summary
    for title, sentence in (("Head", status.head), ("Privacy", privacy)):
        if sentence:
            parts.append(Text(f"{title}: {plain(sentence)}", style="dim"))
    if forecast := shown_forecast(status):
        parts.append(Text(f"Forecast: {plain(forecast)}", style="cyan"))
    return parts


def summary_table(status: status_pb2.FederationStatus, *, is_brief: bool = False, shows_more: bool = False) -> Table:
    """Render the three answers. The brief form keeps only the details of the score, and those that need attention."""
    table = Table.grid(padding=(0, 2))
    table.add_column(no_wrap=True, style="bold")
    table.add_column(overflow="fold")
    for question, answer in answers_in(status).items():
        table.add_row(question, Text(plain(answer.headline), "bold yellow" if answer.needs_attention else "bold"))
        if answer.command:
            table.add_row("", Text(plain(answer.command), "cyan"))
        if not is_brief or answer.needs_attention or question == QUALITY:
            for sentence in answer.details:
                table.add_row("", Text(plain(sentence)))
        if question == QUALITY and status.HasField("gains"):
            table.add_row("", chart_screen(gain_chart(status)))
        if shows_more:
            for sentence in answer.more:
                table.add_row("", Text(plain(sentence)))
        elif answer.more and not is_brief:
            table.add_row("", Text("More figures: add --more", "dim"))
    return table


def federation_header(status: status_pb2.FederationStatus) -> Text:
    """Render two lines: the federation's description and its current state."""
    about = [plain(status.federation), plain(status.task), plain(status.base_model), plain(status.method)]
    if status.global_rank:
        held = f", trained at rank {status.held_rank.rank}" if status.HasField("held_rank") else ""
        about.append(f"global rank {status.global_rank}{held}")
    header = Text(" · ".join(word for word in about if word), style="bold")
    header.append("\n")
    header.append(state_line(status))
    return header


def warning_line(status: status_pb2.FederationStatus, warning: str) -> str:
    """Return one of the status's warnings, followed by its advice."""
    advice = status.advice.get(warning)
    return plain(f"! {warning}. {advice}" if advice else f"! {warning}")


def state_line(status: status_pb2.FederationStatus) -> Text:
    """Render "round 3/20  training  2 of 3 updates, quorum 2, deadline in 42 s"."""
    line = Text(f"round {status.round}/{status.num_rounds}", style="not bold")
    explanation = Text(plain(status.explanation))
    phase = "preparing" if status.exchanges_statistics else phase_name(status.phase)
    marks = {phase: "green"} | ({"paused": "bold yellow"} if status.paused else {})
    for mark, style in marks.items():
        if explanation.plain.startswith(mark):  # "finished: ..." already names the phase
            explanation.stylize(style, 0, len(mark))
        else:
            line.append(f"  {mark}", style=style)
    return line.append("  ").append_text(explanation) if explanation else line


def phase_name(phase: status_pb2.Phase) -> str:
    """Format a phase: PHASE_WAITING_FOR_CLIENTS becomes "waiting for clients". Unknown phases show their number."""
    if phase not in status_pb2.Phase.values():
        return f"phase {phase}"
    return status_pb2.Phase.Name(phase).removeprefix("PHASE_").replace("_", " ").lower()


def assignments_table(assignments: Iterable[status_pb2.AssignmentStatus]) -> Table:
    """Render the open round, with one row and one progress bar per client."""
    table = open_table("client", ">rank", "activity", "progress", ">loss", ">last seen", "last failure")
    for assignment in assignments:
        silent = human_seconds(assignment.silent_seconds)
        table.add_row(
            plain(assignment.client_id),
            str(assignment.lora_rank),
            _activity(assignment),
            _steps(assignment),
            decimals(assignment.train_loss) if assignment.step else NOTHING,
            Text(f"{silent} late", style="red") if assignment.late else silent,
            Text(plain(assignment.last_failure), style="red"),
        )
    return table


def energy_bars(partitions: Partitions, width: int = BAR_WIDTH, *, rounds: int = 0) -> Group:
    """Render one bar per rank partition, such as "1-2   ████  41.0 %  5 clients". A full bar is 100% of the energy.

    `rounds` is the number of rounds so far. It distinguishes ranks that were never trained from ranks that lost their
    clients.
    """
    names = [rank_range(p.low, p.high) for p in partitions]
    longest = max(map(len, names), default=0)
    return Group(
        *(
            Text.assemble(
                f"{name:>{longest}}  ",
                (energy_bar(partition.energy_share, width), "green" if partition.contributors else "yellow"),
                f"  {percent(partition.energy_share):>7}  {_owners(partition, rounds)}",
            )
            for name, partition in zip(names, partitions, strict=True)
        )
    )


def energy_bar(share: float, width: int) -> str:
    """Render a bar of exactly `width` cells. Any share above zero is visible."""
    if not math.isfinite(share):
        return " " * width
    cells = round(min(max(share, 0.0), 1.0) * width)
    drawn = _FULL * cells if cells or share <= 0 else _SLIVER
    return drawn.ljust(width)


def energy_comparison(left_title: str, left: Partitions, right_title: str, right: Partitions) -> Table:
    """Render the energies of two methods side by side. Both must have the same partitions."""
    table = open_table(">ranks", left_title, ">", right_title, ">")
    for one, other in zip(left, right, strict=True):
        table.add_row(
            rank_range(one.low, one.high),
            Text(energy_bar(one.energy_share, _COMPARISON_WIDTH), style="green"),
            percent(one.energy_share),
            Text(energy_bar(other.energy_share, _COMPARISON_WIDTH), style="red"),
            percent(other.energy_share),
        )
    return table


def spectrum_line(summary: status_pb2.RoundSummary) -> Text:
    """Render a one-line summary of the energy spectrum."""
    return Text(
        f"{percent(summary.rho)} of the energy within the smallest rank  effective rank {summary.effective_rank:.1f}  "
        f"99 % of the energy in {counted(summary.rank_99, 'direction')}  "
        f"{percent(summary.energy_lost)} lost to truncation"
    )


def round_line(summary: status_pb2.RoundSummary, num_rounds: int) -> Text:
    """Render a finished round on one line."""
    width = len(str(num_rounds))
    name, value = headline(summary)
    loss = eval_loss(summary)
    balanced = None if name == "balanced_accuracy" else summary.federated_metrics.get("balanced_accuracy")
    return Text.assemble(
        (f"round {summary.round:>{width}}/{num_rounds}", "bold"),
        *([] if value == NOTHING else [(f"  {name} ", "dim"), (value, "bold green")]),
        *([("  balanced ", "dim"), (percent(balanced), "bold green")] if balanced is not None else []),
        ("  loss ", "dim"),
        loss,
        ("  effective rank ", "dim"),
        f"{summary.effective_rank:.1f}",
        ("  up ", "dim"),
        human_bytes(summary.bytes_received),
        ("  down ", "dim"),
        human_bytes(summary.bytes_sent),
        ("  in ", "dim"),
        human_seconds(summary.training_seconds + summary.aggregation_seconds + summary.evaluation_seconds),
        (f"  {percent(summary.clipped_share)} clipped by the sites" if summary.clipped_share else "", "yellow"),
        ("  discarded" if summary.discarded else "", "yellow"),
    )


def joined_line(client: status_pb2.ClientSummary) -> Text:
    """Render a worker that has joined: its name, rank, number of examples and download size."""
    granted = f"rank {client.lora_rank}"
    if client.max_rank != client.lora_rank:
        granted += f" of {client.max_rank}"
    return Text.assemble(
        (plain(client.client_id), "bold"),
        f" joined: {granted}, {counted(client.num_examples, 'example')}, ",
        f"adapter {human_bytes(client.slice_bytes)}",
        f" and {human_bytes(client.remainder_bytes)} frozen" if client.remainder_bytes else "",
        f", {plain(client.device) or 'unknown device'}",
    )


def traffic_line(status: status_pb2.FederationStatus) -> Text:
    """Render the connected clients and the traffic since the coordinator started."""
    clients = counted(status.clients_known, "client")
    if status.phase != status_pb2.PHASE_FINISHED:  # workers are expected to disconnect after the last round
        unheard = f", {status.clients_unheard} not seen since startup" if status.clients_unheard else ""
        clients = f"{status.clients_connected} of {clients} connected{unheard}"
    uptime = human_seconds(status.uptime_seconds) + (f", {status.standbys} on standby" if status.standbys else "")
    return Text(
        f"{clients}  "
        f"adapter traffic: up {human_bytes(status.bytes_received)}, down {human_bytes(status.bytes_sent)}  "
        f"coordinator {plain(status.software_version)}, uptime {uptime}{_versions(status)}"
    )


def _versions(status: status_pb2.FederationStatus) -> str:
    """Format the clients' versions and the outdated clients, unless all run the coordinator's version."""
    versions = [plain(version) for version in status.client_versions]
    older = f" (to upgrade: {named(status.outdated_clients)})" if status.outdated_clients else ""
    return "" if versions in ([], [status.software_version]) else f"  workers {', '.join(versions)}{older}"


def rounds_table(summaries: Sequence[status_pb2.RoundSummary]) -> RenderableType:
    """Render the finished rounds.

    Contributors are shown as ranks:clients, and seconds as training + aggregation + evaluation. The score column is
    named after its metric. If the metric changed between rounds, each metric gets a column.
    """
    return _AdaptiveTable(partial(_rounds_without, summaries), ("up", "down", "effective rank", "rho", "seconds"))


def _rounds_without(summaries: Sequence[status_pb2.RoundSummary], left_out: Container[str]) -> Table:
    shares = headline_names(summaries)
    measured = [*(f">{name}" for name in shares), ">loss"]
    headings = [">round", *measured, ">rho", ">effective rank", "contributors", ">up", ">down", ">seconds"]
    shown = [name for name in headings if name.removeprefix(">") not in left_out]
    table = open_table(*shown)
    for summary in summaries:
        name, value = headline(summary)
        cells = {
            ">round": f"{'discarded ' * summary.discarded}{summary.round}",
            **{f">{share}": value if share == name else NOTHING for share in shares},
            ">loss": eval_loss(summary),
            ">rho": f"{summary.rho:.3f}",
            ">effective rank": f"{summary.effective_rank:.1f}",
            "contributors": " ".join(f"{rank_range(p.low, p.high)}:{p.contributors}" for p in summary.partitions),
            ">up": human_bytes(summary.bytes_received),
            ">down": human_bytes(summary.bytes_sent),
            ">seconds": " + ".join(
                f"{seconds:.1f}"
                for seconds in (summary.training_seconds, summary.aggregation_seconds, summary.evaluation_seconds)
            ),
        }
        table.add_row(*(cells[name] for name in shown))
    return table


def clients_table(clients: Iterable[status_pb2.ClientSummary]) -> RenderableType:
    """Render every client that has joined. On a narrow screen, "granted by" replaces the full rank reason."""
    return _AdaptiveTable(
        partial(_clients_without, tuple(clients)),
        ("rank reason", "slice", "memory", "last seen", "version", "device", "max rank", "granted by", "examples"),
    )


@dataclass(frozen=True)
class _AdaptiveTable:
    """A table that drops columns until it fits the available width."""

    without: Callable[[Container[str]], Table]  # builds the table without the given columns
    order: tuple[str, ...]  # the order in which columns are dropped

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Yield the table with the most columns that fits (rich's console protocol)."""
        for count in range(len(self.order) + 1):
            table = self.without(self.order[:count])
            for column in table.columns:
                if column.no_wrap:  # otherwise rich would truncate a number's unit
                    column.min_width = max(map(cell_len, (str(column.header), *map(str, column.cells))))
            if console.measure(table, options=options.update(width=_ANY_WIDTH)).minimum <= options.max_width:
                break
        else:
            for column in table.columns:
                column.min_width = column.min_width if column.no_wrap else None
        yield table


def _clients_without(clients: Sequence[status_pb2.ClientSummary], left_out: Container[str]) -> Table:
    rows = [_client_cells(client) for client in clients] or [_client_cells(status_pb2.ClientSummary())]
    shown = [name for name in rows[0] if name.removeprefix(">") not in left_out]
    if not any(client.claimed_epsilon for client in clients):
        shown.remove("DP claim")
    if not any(client.HasField("gain") for client in clients):
        shown.remove(">gain")
    if "version" in shown and not any(client.software_version for client in clients):
        shown.remove("version")
    if "rank reason" in shown:
        shown.remove("granted by")
    table = open_table(*shown)
    widths = {
        "client": min(max(map(len, ("client", *(client.client_id for client in clients)))), _ID_WIDTH),
        "rank reason": _REASON_WIDTH,
        "last failure": min(max(map(len, ("last failure", *(c.last_failure for c in clients)))), _FAILURE_WIDTH),
    }
    for column in table.columns:
        column.min_width = widths.get(str(column.header))
        column.no_wrap = column.no_wrap or column.header in ("membership", "granted by")
    for cells in rows[: len(clients)]:
        table.add_row(*(cells[name] for name in shown))
    return table


def _client_cells(client: status_pb2.ClientSummary) -> Mapping[str, str | Text]:
    """Return the cells of one client's row, by column heading."""
    return {
        "client": plain(client.client_id),
        ">rank": str(client.trained_rank or client.lora_rank),
        ">max rank": str(client.max_rank),
        "membership": _membership(client),
        ">examples": str(client.num_examples),
        ">rounds": str(client.rounds_contributed),
        "device": plain(client.device),
        "version": plain(client.software_version) or NOTHING,
        ">memory": human_bytes(client.memory_bytes) if client.memory_bytes else NOTHING,
        ">slice": human_bytes(client.slice_bytes),
        ">last seen": human_seconds(client.silent_seconds),
        "granted by": "secure sum" if client.trained_rank else _granted_by(client.rank_reason),
        "rank reason": plain(client.rank_reason) or NOTHING,
        "DP claim": f"epsilon {client.claimed_epsilon:g}" if client.claimed_epsilon else NOTHING,
        ">gain": gain_of(client),
        "last failure": Text(plain(client.last_failure), style="red"),
    }


def _membership(client: status_pb2.ClientSummary) -> Text:
    if client.unheard:
        return Text("not heard yet", style="yellow")
    if client.membership == "lost" and client.silent_seconds:
        return Text(f"lost for {human_seconds(client.silent_seconds)}", style="yellow")
    return Text(plain(client.membership), style="green" if client.membership in ("active", "done") else "yellow")


def _granted_by(rank_reason: str) -> str:
    """Return the source of a client's rank. The first word of the rank reason names the policy."""
    if not rank_reason:
        return NOTHING
    word = plain(rank_reason).replace(":", " ").split()[0]
    return "operator" if word == "set" else word


def _activity(assignment: status_pb2.AssignmentStatus) -> str:
    match assignment.state:
        case status_pb2.ASSIGNMENT_STATE_WORKING:
            waited = f", {human_seconds(assignment.waiting_seconds)}" if assignment.waiting_seconds else ""
            return (plain(assignment.activity) or "working") + waited
        case status_pb2.ASSIGNMENT_STATE_DONE:
            return "done"
        case status_pb2.ASSIGNMENT_STATE_FAILED:
            return f"failed ({counted(assignment.failures, 'time')})"
        case _:
            return "waiting"


def _steps(assignment: status_pb2.AssignmentStatus) -> str:
    if not assignment.total_steps:
        return ""
    drawn = energy_bar(assignment.step / assignment.total_steps, _STEPS_WIDTH)
    return f"{drawn.replace(' ', '░')} {assignment.step}/{assignment.total_steps}"


def _owners(partition: status_pb2.RankPartition, rounds: int) -> str:
    if partition.HasField("owners") and partition.owners < partition.contributors:
        return counted(partition.owners, "client") if partition.owners else "core matrix only"
    if partition.contributors:
        return counted(partition.contributors, "client")
    if 0 < rounds <= partition.rounds_uncovered:
        return "never trained"
    return f"no clients for {counted(partition.rounds_uncovered, 'round')}"
