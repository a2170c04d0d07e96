"""The options of `raflora init`. `raflora plan` takes them too."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter
from cyclopts.validators import Number

Passes = Annotated[float | None, Parameter(validator=Number(gte=0.001, lte=10_000))]
FromAdapter = Annotated[
    Path | None, Parameter(help="Warm start from the LoRA adapter in this PEFT folder or worker's state folder.")
]
FinishIn = Annotated[
    str, Parameter(help="Time for all rounds, such as 12h, without the final scoring. Slow sites train less.")
]


@Parameter(name="*")
@dataclass(frozen=True)
class ModelOptions:
    """The base model and task that the sites fine-tune."""

    model: str = ""
    """Base model: a Hugging Face Hub ID or a folder. If omitted, an example is written."""
    task: str = ""
    """Task: sequence-classification (the default with --labels), causal-lm, image-classification,
    token-classification, multi-label-classification, regression, seq2seq, speech-to-text, dpo,
    image-text-to-text, ..."""
    labels: tuple[str, ...] = ()
    """Class labels, in order: --labels no --labels yes, or --labels no,yes. For NER, the entity types."""
    head: tuple[str, ...] = ()
    """Head layers (modules_to_save), if `init` cannot detect them: pre_classifier,classifier."""
    target: str = ""
    """For regression: the target's column and the range of nearly all its values, such as length_of_stay=0..30."""
    language: str = ""
    """For speech-to-text: the code of the spoken language. Default: en."""
    source_language: str = ""
    """For a translation: the code of the source language, as the model spells it: de, de_DE or deu_Latn."""
    target_language: str = ""
    """For a translation: the code of the target language."""
    target_modules: tuple[str, ...] = ()
    """Layers to adapt, by name suffix or pattern: q_proj,v_proj. Fewer train faster. Default: all linear layers,
    for which the other defaults are still sized. The first worker that joins checks the names and the rank."""


@Parameter(name="*")
@dataclass(frozen=True)
class UpdateOptions:
    """Options that determine what sites train and upload."""

    method: Literal["raflora", "core"] = "raflora"
    """The aggregation method. With `core`, all sites train the same small matrix per layer (`raflora docs ranks`)."""
    masked: Annotated[
        bool | None, Parameter(name=("--secure-aggregation", "--masked"), negative="--no-secure-aggregation")
    ] = None
    """Secure aggregation is on by default: the coordinator sees only the sum of the updates. It needs three
    organizations. With --no-secure-aggregation, fewer suffice, and the operator can read each update."""
    epsilon: Annotated[float | None, Parameter(validator=Number(gt=0, lte=100))] = None
    """Design the federation for differential privacy, and propose this budget to each site; 8 is a usual choice.
    Needs secure aggregation."""
    passes: Passes = None
    """Passes over each site's records, which the coordinator divides into rounds. The default depends on the task.
    If you give it, the coordinator adds no passes, but a language model's small site makes up to three times as
    many."""
    global_rank: Annotated[int | None, Parameter(validator=Number(gte=1, lte=4096))] = None
    """The rank of the global adapter. The default follows from the model. A lower one trains faster on a CPU, and
    can learn less."""
    learning_rate: Annotated[float | None, Parameter(validator=Number(gt=0, lte=10))] = None
    """The learning rate of the first round. A language model's default grows by itself if the records are few."""
