"""Makes a site's own adapter: some steps at home, the same work done alone, a choice, a folder and a sentence.

Nothing here speaks to a coordinator, and nothing that is made here leaves the site.
"""

import asyncio
import json
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import structlog

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import Layout, WireDtype, decode, encode
from raflora.common.lora.core_matrix import as_lora, core_spec, from_lora
from raflora.common.lora.remainder import NO_REMAINDER, Remainder, RemainderLayout, decode_remainder
from raflora.common.system.durable import write_durably
from raflora.worker.config import DataConfig
from raflora.worker.personalization.context import PersonalizationContext
from raflora.worker.personalization.evaluation import Judge
from raflora.worker.personalization.export import HOME, Made, whole, write_home
from raflora.worker.personalization.history import Past, held_out
from raflora.worker.personalization.messages import first_sentence, gain_sentence
from raflora.worker.personalization.progress import ProgressReporter
from raflora.worker.personalization.selection import Adapter as Kept
from raflora.worker.personalization.selection import Outcomes, choose, share
from raflora.worker.personalization.training import Making
from raflora.worker.trainer_protocol import Evaluate

_GAIN = "gain.json"
_OF = 12  # digits of a digest that name an adapter of the federation
_NOT_YET = "It is not trained on at home yet: the worker has not finished, or `raflora home` goes on."
_OTHER_RECORDS = (
    "These are not the records that your settings hold out now, which may have been trained on: for a new answer name "
    "new ones with data.test."
)

log = structlog.get_logger()


@dataclass(frozen=True)
class Gain:
    """What a site gained: the shares of its held-out records that each adapter gets right."""

    sentence: str
    kept: Kept
    num_records: int = 0  # 0: there are no numbers, and the sentence says why
    alone: float = 0.0
    together: float = 0.0
    home: float = 0.0
    give_or_take: float = 0.0  # of the difference between what is kept, or was offered, and alone
    records: str = ""  # which ones, as `held_out` names them


async def make_own(bench: PersonalizationContext, handed: Evaluate) -> Gain:
    """Writes `state_dir/home` on top of this adapter of the federation. Raises TaskFailed, TrainerDied and the like.

    What was made of the very same adapter is not made again, but judged anew where the settings name other records.
    """
    folder, ending = bench.config.state_dir / HOME, bench.work / Path(handed.slice_path).stem[:_OF]
    known = await asyncio.to_thread(_read_gain, folder, ending.name)
    told = known and told_with(known, bench.config.data, bench.past.spared)
    if told is not None:
        return told
    together = ending / "together.safetensors"
    received, _ = await asyncio.to_thread(_read, bench, handed)
    await asyncio.to_thread(write_durably, together, encode(received))
    judge, course = Judge(bench, handed), ProgressReporter(bench.config.state_dir, bench.seconds_per_step)
    making = Making(bench, handed, ending, judge, course)
    try:
        paths = await making.made_before(together) or await _make(making, together, received)
    finally:
        course.end()
    gain = replace(_gain(judge.outcomes), records=held_out(bench.config.data))
    await asyncio.to_thread(_write, bench, handed, paths, gain)
    await asyncio.to_thread(_write_gain, folder, ending.name, gain)
    await asyncio.to_thread(_tidy, ending)
    return gain


async def _make(making: Making, together: Path, received: Adapter) -> Mapping[Kept, Path]:
    """All three, and meanwhile a folder with the best that is there."""
    bench, handed, judge = making.bench, making.handed, making.judge
    paths = {Kept.TOGETHER: together}
    (bench.config.state_dir / HOME / _GAIN).unlink(missing_ok=True)  # it is not of what the folder has from now on
    # At once, for what follows takes as long as the site has trained in the federation, or longer.
    await asyncio.to_thread(_write, bench, handed, paths, Gain(_NOT_YET, Kept.TOGETHER))
    first = await making.first(together)
    if first is not None:
        paths[Kept.HOME] = first
        known_by_now = Gain(first_sentence(judge.outcomes), choose(judge.outcomes))
        await asyncio.to_thread(_write, bench, handed, paths, known_by_now)
    paths[Kept.ALONE] = await making.alone()
    paths[Kept.HOME] = await making.home(paths[Kept.ALONE], received)
    return paths


def told_with(gain: Gain, data: DataConfig, spared: str | None) -> Gain | None:
    """The answer for who has these settings; None if they name other test records, on which to judge anew.

    A part of the training data is no test, unless no round has trained on it: then it is what was `spared`.
    """
    asked = held_out(data)
    if gain.records == asked:
        return gain
    return None if data.test or asked == spared else replace(gain, sentence=f"{gain.sentence} {_OTHER_RECORDS}")


def _tidy(ending: Path) -> None:
    """Keeps the two adapters that were made here, to be judged on other records, and nothing of earlier ones."""
    earlier = [folder for folder in ending.parent.glob("?" * _OF) if folder != ending]
    for folder in (ending / "first", *earlier):
        shutil.rmtree(folder, ignore_errors=True)
    (ending / "together.safetensors").unlink(missing_ok=True)


def _gain(outcomes: Outcomes) -> Gain:
    kept, sentence = choose(outcomes), gain_sentence(outcomes)
    if not outcomes.tell_something:
        return Gain(sentence, kept)
    federated: Sequence[float] = outcomes.of(Kept.HOME if kept is Kept.ALONE else kept)
    return Gain(
        sentence=sentence,
        kept=kept,
        num_records=len(outcomes.home),
        alone=share(outcomes.alone),
        together=share(outcomes.together),
        home=share(outcomes.home),
        give_or_take=outcomes.difference(federated, than=outcomes.alone).give_or_take,
    )


def _read(bench: PersonalizationContext, handed: Evaluate) -> tuple[Adapter, Remainder]:
    """What the federation handed out, as this site trains it: the part of its rank, and the frozen rest."""
    rank = handed.lora_rank
    spec = core_spec(bench.spec, rank) if handed.trains_core else bench.spec
    layout = Layout(spec, rank, WireDtype(handed.wire_dtype))
    adapter = decode(Path(handed.slice_path).read_bytes(), layout, "the federation's adapter")
    if bench.trains_core and not handed.trains_core:
        adapter = from_lora(adapter, bench.spec)
    if handed.remainder is None:
        return adapter, NO_REMAINDER
    rest = RemainderLayout(bench.spec, handed.lora_rank, handed.remainder.global_rank)
    return adapter, decode_remainder(Path(handed.remainder.path).read_bytes(), rest, "the federation's remainder")


def _write(bench: PersonalizationContext, handed: Evaluate, paths: Mapping[Kept, Path], gain: Gain) -> None:
    """The folder with what is kept."""
    adapter, scaling = bench.adapter_in(paths[gain.kept], handed.lora_rank), handed.scaling
    if bench.trains_core:
        adapter, scaling = as_lora(adapter, bench.spec, scaling=scaling), 1.0
    elif gain.kept is not Kept.ALONE:
        adapter = whole(adapter, _read(bench, handed)[1], scaling=scaling)
    where, digest = bench.loaded.base_model or bench.config.model.path, bench.loaded.base_model_digest
    made = Made(adapter, scaling, gain.kept, where, digest, gain.sentence)
    write_home(bench.config.state_dir / HOME, made, bench.past)


def _write_gain(folder: Path, of: str, gain: Gain) -> None:
    write_durably(folder / _GAIN, json.dumps({"of": of, **asdict(gain)}, indent=2).encode() + b"\n")


def last_gain(state_dir: Path, known: Past | None = None) -> Gain | None:
    """What was said last, of the newest adapter if it is known what this site did; None if nothing was."""
    if known is None:
        return _read_gain(state_dir / HOME, "")
    return _read_gain(state_dir / HOME, known.newest.adapter.digest[:_OF]) if known.newest else None


def made_of(state_dir: Path) -> str:
    """The adapter of the federation, and the records, that something was said of last; empty if nothing was."""
    try:
        content = json.loads((state_dir / HOME / _GAIN).read_bytes())
        return f"{content['of']} {content.get('records', '')}"
    except (OSError, ValueError, KeyError, TypeError):
        return ""


def _read_gain(folder: Path, of: str) -> Gain | None:
    """What was said of this adapter of the federation, or of any; None if the site's own was made of another."""
    try:
        content = json.loads((folder / _GAIN).read_bytes())
        made_of, kept = content.pop("of"), Kept(content.pop("kept"))
        return Gain(kept=kept, **content) if of in ("", made_of) else None
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return None
