"""A worker's progress line, and the log events that a person must see, as pure functions of these events."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from raflora.common.reports.sums import ANSWER_SCORES, LEAKAGE
from raflora.worker.agent.messages import Task, TaskKind
from raflora.worker.trainer_protocol import ProgressMade

type Event = Mapping[str, Any]  # the fields of one log line

_WAITING = "waiting for the other sites"
_STAGES = {"loading": "joining", "joined": "joined", "the federation is over": "finishing"}
_ACTIVITIES = {
    "loading": "loading the model and the data",
    "the base model writes conversations for replay": "writing conversations for replay",
    "joined": _WAITING,
    "submitted": _WAITING,
    "dropped": _WAITING,
    "the federation is over": "fetching the global adapter",
}
# These events say themselves what the worker does.
_ONGOING = re.compile(
    r"waiting for the |downloading |asking |generating answers|Scoring model |.+: [\d,]+ (of [\d,]+ )?records"
)
_NOTICES = re.compile(
    r"terminated|the coordinator (is back|goes on)|the comparison is not sent|Your model (takes|is ready)|"
    r"to mark answers|the list of opt-outs has changed|the opt-outs have changed|leakage test|no replay"
)
_REQUESTS = {ANSWER_SCORES: "final scoring", LEAKAGE: "leakage test"}
_ENDINGS = ("why", "message", "page")  # fields that continue the sentence
_CONTEXT = frozenset({"event", "level", "timestamp", "client", "federation", "role", "exception"})


@dataclass(frozen=True)
class ProgressLine:
    """Where the worker is, and what it does there."""

    stage: str = "joining"
    activity: str = "contacting the coordinator"
    step: int = 0
    steps: int = 0  # 0: not known

    @property
    def title(self) -> str:
        """The words before the bar."""
        return f"{self.stage}: {self.activity}"


def after_event(line: ProgressLine, event: Event) -> ProgressLine:
    """Return the line after a log event."""
    name = str(event["event"])
    if "phase" in event:
        return line if "step" in event else ProgressLine("personalizing", event["phase"])
    if name == "waiting":
        return ProgressLine(line.stage, event["why"])
    if name == "training":
        return ProgressLine(line.stage, f"training at rank {event['rank']}")
    if name in _ACTIVITIES or _ONGOING.match(name):
        activity = _ACTIVITIES.get(name, name[0].lower() + name[1:].removesuffix("."))
        return ProgressLine(_STAGES.get(name, line.stage), activity, event.get("done", 0), event.get("of", 0))
    return line


def after_task(task: Task) -> ProgressLine:
    """Return the line when a task begins."""
    stage = f"round {task.round}" + f" of {task.num_rounds}" * bool(task.num_rounds)
    if task.kind is TaskKind.STATISTICS or not task.round:
        stage = "before training"
    elif task.kind is TaskKind.EVALUATE:
        stage = _REQUESTS.get(task.evaluation.method, stage)
    is_summing = task.masked is not None and task.masked.step.is_unmasking
    return ProgressLine(stage, "secure aggregation" if is_summing else "exchanging with the coordinator")


def after_report(line: ProgressLine, report: ProgressMade) -> ProgressLine:
    """Return the line after the trainer's report. An activity that says more than the report's name stays."""
    says_more = ("training", "local fine-tuning", "improving", "fine-tuning") if report.activity == "training" else ()
    keeps = line.activity.startswith(says_more) or line.activity.startswith(("asking", "generating", "scoring model"))
    return replace(
        line, activity=line.activity if keeps else report.activity, step=report.step, steps=report.total_steps
    )


def is_problem(event: Event) -> bool:
    """Return whether an event is a warning or an error."""
    return event["level"] not in ("debug", "info")


def message_of(event: Event) -> str:
    """Return what to print above the progress line. Most events have nothing, since the log file keeps them."""
    name = str(event["event"])
    if not (is_problem(event) or _NOTICES.match(name)):
        return ""
    fields = ", ".join(f"{key} {value}" for key, value in event.items() if key not in (*_CONTEXT, *_ENDINGS))
    message = name + f" ({fields})" * bool(fields) + "".join(f": {event[key]}" for key in _ENDINGS if event.get(key))
    return "\n".join(filter(None, (f"! {message}" if is_problem(event) else message, event.get("exception"))))
