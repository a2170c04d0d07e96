"""The task kind that trains the rank slice at a site whose updates also hold input moments."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from raflora.common.lora.codec import read_tensor
from raflora.common.moments_and_sketches.moments import has_data, name_of_moments
from raflora.common.reports.quantities import INPUT_MOMENTS
from raflora.worker.agent.result_cache import TrainingResult
from raflora.worker.agent.tasks.kinds import Description
from raflora.worker.agent.tasks.training import Training
from raflora.worker.trainer_protocol import Train


class TrainingWithMoments(Training):
    """A round's training that collects input moments, and logs for how many layers they leave the site."""

    _WORK_MARK = INPUT_MOMENTS.mark

    async def _train(self, request: Train) -> TrainingResult:
        done = await super()._train(replace(request, sends_moments=True))
        return replace(done, num_moments=await asyncio.to_thread(self._count_moments))

    def _count_moments(self) -> int:
        site = self._site
        names = (name_of_moments(module.name) for module in site.terms.spec.modules)
        return sum(has_data(read_tensor(self._path, site.update_layout, name)) for name in names)

    def _load_result(self, work: str | None) -> TrainingResult | None:
        """Return the cached result, unless it holds the moments of token layers, which its cores reveal too."""
        done = super()._load_result(work)
        return None if done and done.num_moments is None else done

    def _describe(self, done: TrainingResult, words: str, metrics: Mapping[str, float]) -> Description:
        description = super()._describe(done, words, metrics)
        if not done.num_moments:
            return description
        report = {INPUT_MOMENTS.name: done.num_moments, **description.entry.report}
        return replace(description, entry=replace(description.entry, report=report))
