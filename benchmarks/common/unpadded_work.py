"""The simulation's training and scoring with little padding, which saves a CPU time on short records."""

from dataclasses import replace
from typing import Any

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.simulation.clients.local_work import ExampleScores, LocalTask, LocalUpdate
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.partition import Indices
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.tasks.language.objective import LanguageCollator


class UnpaddedWork(TorchWork):
    """Packs each training batch into one row, as `data.packing` would. Its records and its gradient stay the same."""

    def __init__(self, model: AdaptedModel, examples: Examples) -> None:
        super().__init__(model, examples)
        padding: Any = examples.collator
        self._packed = TorchWork(model, replace(examples, collator=_OneRow(padding.tokenizer)))

    def train(self, task: LocalTask) -> LocalUpdate:
        """See LocalWork. The task must not use DP-SGD, which needs a row for each record."""
        return self._packed.train(task)

    def judge(self, adapter: Adapter, examples: Indices, **options: Any) -> ExampleScores:
        """See LocalWork. The scores are in the order of the examples' lengths."""
        lengths = [len(self._examples.train[number]["input_ids"]) for number in examples.tolist()]
        return super().judge(adapter, examples[np.argsort(lengths, kind="stable")], **options)


class _OneRow(LanguageCollator):
    def __call__(self, examples: list[Any]) -> dict[str, Any]:
        row = {name: [token for each in examples for token in each[name]] for name in ("input_ids", "labels")}
        return super().__call__([{**row, "seq_lengths": [len(each["input_ids"]) for each in examples]}])
