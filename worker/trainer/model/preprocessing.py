"""Digests of the behavior of a site's tokenizer or image processor, used to check that all sites preprocess alike.

The federation's default for the chat template is applied here too.

The digests cover the outputs for the public probe texts and the synthetic image below, never the site's own data.
Different files with the same behavior have the same digest.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from raflora.common.tasks import Input, task_spec
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.tasks.image_scaling import scale_to
from raflora.worker.trainer.tasks.language.chat_templates import REFUSALS, with_fixed_date
from raflora.worker.trainer.tasks.task import tokenizer_in
from raflora.worker.trainer.tasks.vision.processor import VisionProcessor
from raflora.worker.trainer_protocol import ModelOrder

# Article 1 of the Universal Declaration of Human Rights, or its beginning, and texts that tokenizers treat differently.
_TEXTS = (
    "All human beings are born free and equal in dignity and rights. They are endowed with reason and conscience and "
    "should act towards one another in a spirit of brotherhood.",
    "Alle Menschen sind frei und gleich an Würde und Rechten geboren. Tous les êtres humains naissent libres et égaux.",
    "Все люди рождаются свободными. 人人生而自由。すべての人間は自由である。 يولد جميع الناس أحرارًا",  # noqa: RUF001
    "  x = [1234567.89, -0.5]\n\tif x:  # 100 %\n        return 'https://example.org/a_b?c=d'",
    "don't DON'T I'm e.g. mg/kg COVID-19 \u2013 \u201cwhy\u201d \u00bd \ufb01 e\u0301 \u00a0 a\u200bb \U0001f600",
    "a b c d e f g h i j k l m n o p q r s t u v w x y z 0 1 2 3 4 5 6 7 8 9 . , : ; ! ? + - * / = ( ) % & @ #",
)
# Common words that even small vocabularies contain. A cased tokenizer may know them in only one capitalization.
_WORDS = """
a about after all also always an and any are arm as at away awful back bad be beautiful because before best better big
blood body book boring both boy bread but by can cat child city clean cloudy cold come cough could day dirty do doctor
dog done door down dry dull eat empty end even evening every excellent fast fat fever few film find fine first fish
food for free fresh friend from full funny garden get girl give go good great green guest hand happy hard hate have he
head heart heavy help her here high him his home horse hot hotel hour house how hungry i ill in interesting into is it
job just kind know lake large last late left less letter life light like little long look loud love lovely low lunch
make man many me meal mean meat mild milk money month more morning mountain mouth movie much music must my name near
neither never new nice night no noisy normal not nothing now of often old on one only open or other our out pain paper
patient people place play please poor price quick quiet rain read red rest rich right river road room rude sad safe
say school sea see service severe she short show sick sit sleep slow small so soft some soon soup staff star still
stop story street strong student sun sunny sweet table take talk taste tea teacher terrible than thank that the their
them then there these they thing think this time tired to today too town train tree trip true two ugly under up us use
very visit wait walk wall want warm was water way we weak weather week well were wet what when where which white who
why will win window winter with woman wonderful word work world worse worst would write wrong year yes yesterday yet
you young your zero
"""
_CONVERSATION = ({"role": "user", "content": "Why is it cold?"}, {"role": "assistant", "content": "It is night."})
# These tokenizers may map most words to the unknown token, so their pre-tokenized text is hashed as well.
_OF_WHOLE_WORDS = ("WordPiece", "WordLevel")
_CUT = 8  # the length in tokens of a truncated probe, which reveals the truncation side
_SIDE = 480  # the side length of the probe image, in pixels
_FRAME = _SIDE // 20  # a border that disappears if the processor crops the image
_SAMPLED_POSITIONS = (0.02, 0.3, 0.7)  # sampling positions as fractions of a side, far from color boundaries
_DIGITS = 16


def with_chat_default(config: WorkerConfig, order: ModelOrder, folder: Path) -> WorkerConfig:
    """Return the settings with `data.chat` as the federation prefers it, unless the site chose a prompt format."""
    data = config.data
    if not order.prefers_chat or data.chat is not None or data.prompt_template != DataConfig().prompt_template:
        return config
    has_template = task_spec(order.task).is_vision_language or bool(tokenizer_in(folder).chat_template)
    return config.model_copy(update={"data": data.model_copy(update={"chat": has_template})})


def preprocessing_digests(model: AdaptedModel, image_size: int | None = None) -> Mapping[str, str]:
    """Return a digest for each preprocessor of the model's task. A task with numeric features has none."""
    spec = task_spec(model.task.name)
    if spec.input is Input.FEATURES:
        return {}
    if spec.input is Input.IMAGE:
        mode = "L" if getattr(model.base.config, "num_channels", 3) == 1 else "RGB"
        from raflora.worker.trainer.tasks.classification import image_processor_in  # noqa: PLC0415 - slow

        processor = image_processor_in(model.folder)
        if image_size is not None:
            scale_to(image_size, processor, model.base)
        return {"image processor": _digest(_probe_image_values(processor, mode))}
    tokenizer = tokenizer_in(model.folder)
    found = {"tokenizer": tokenizer_digest(tokenizer)}
    if spec.is_vision_language:
        vision = VisionProcessor(model.folder, image_size)
        tokenizer.chat_template = vision.stock.chat_template or tokenizer.chat_template
        pixels = vision.pixels([Image.new("RGB", (_SIDE, _SIDE // 2), (200, 100, 50))])
        shapes = {name: (each.shape, round(float(each.float().max()), 1)) for name, each in sorted(pixels.items())}
        found["image processor"] = _digest(shapes)
    if spec.is_language_model and tokenizer.chat_template:
        with suppress(*REFUSALS):  # a template may reject a plain conversation; training on one reports the reason
            found["chat template"] = _digest(_written(tokenizer))
    return found


def tokenizer_digest(tokenizer: Any) -> str:
    """Return the digest of a tokenizer's behavior, apart from its chat template."""
    return _digest(list(_ids(tokenizer)))


def _ids(tokenizer: Any) -> Iterator[Any]:
    words = " ".join(_WORDS.split())
    backend: Any = getattr(tokenizer, "backend_tokenizer", None)
    for text in (*_TEXTS, words, words.title(), words.upper()):
        yield tokenizer(text, verbose=False)["input_ids"]
        if type(getattr(backend, "model", None)).__name__ in _OF_WHOLE_WORDS:
            plain = backend.normalizer.normalize_str(text) if backend.normalizer else text
            yield backend.pre_tokenizer.pre_tokenize_str(plain) if backend.pre_tokenizer else plain
    yield tokenizer("yes", "no")["input_ids"]
    yield tokenizer(words, truncation=True, max_length=_CUT)["input_ids"]
    yield tokenizer.eos_token_id


def _written(tokenizer: Any) -> str:
    template = tokenizer.get_chat_template()
    return str(tokenizer.apply_chat_template(list(_CONVERSATION), tokenize=False, **with_fixed_date(template)))


def _probe_image_values(processor: Any, mode: str) -> Any:
    """Return the shape of the processed probe image and pixel values that do not depend on the resampling method."""
    drawn = np.full((_SIDE, _SIDE, 3), 255, dtype=np.uint8)
    drawn[_FRAME:-_FRAME, _FRAME : _SIDE // 2] = (200, 100, 50)
    drawn[_FRAME:-_FRAME, _SIDE // 2 : -_FRAME] = (20, 160, 240)
    pixels = processor(images=Image.fromarray(drawn).convert(mode), return_tensors="pt")["pixel_values"][0].numpy()
    rows, columns = ([int(part * side) for part in _SAMPLED_POSITIONS] for side in pixels.shape[-2:])
    seen = pixels[..., rows, :][..., columns].astype(np.float64).round(1) + 0.0  # adding 0.0 turns -0.0 into 0.0
    return [pixels.shape, seen.tolist()]


def _digest(found: Any) -> str:
    return hashlib.sha256(json.dumps(found).encode()).hexdigest()[:_DIGITS]
