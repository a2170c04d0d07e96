"""The task registry: what every part of raflora must know of a task without importing torch.

Each entry names the class that implements the task in the trainer. CONTRIBUTING.md explains how to add one.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

CUSTOM = "custom"  # the task in which every site runs a custom training script
CAUSAL_LM = "causal-lm"
SEQ2SEQ = "seq2seq"
IMAGE_TEXT = "image-text-to-text"
IMAGE_TEXT_TOKENS = 2048  # the data.max_length that joining writes for it; one image may take a thousand
WHISPER_TOKENS = 444  # of a transcript: the decoder's 448 positions without its start tokens
_LANGUAGE_MODEL = "AutoModelForCausalLM"
_VISION_LANGUAGE_MODEL = "AutoModelForImageTextToText"


class Input(Enum):
    """What the model reads. The value is the key of [data] that names the column."""

    TEXT = "text_column"
    IMAGE = "image_column"
    AUDIO = "audio_column"
    FEATURES = "feature_column"
    PROMPT = "prompt_column"


class Target(Enum):
    """What the model learns to give for a record."""

    CLASS = auto()  # one of the federation's labels
    TAGS = auto()  # one of the labels for each word
    LABEL_SET = auto()  # any number of the labels
    NUMBER = auto()  # the only label holds its name and range (common/lora/target_range.py)
    TEXT = auto()
    PREFERENCE = auto()  # the better of two texts
    UNKNOWN = auto()  # a custom training script decides


@dataclass(frozen=True)
class TaskSpec:
    """The description of a task."""

    name: str
    title: str  # as people call it
    implementation: str  # a TaskType, as "module:Class" below worker/trainer/tasks
    input: Input
    target: Target
    auto_class: str  # the transformers class that loads the model; empty if there is none
    pipeline: str  # the Hub's pipeline tag
    score: str = "accuracy"  # a metric of which more is better, which simulations report
    init_metric: str = ""  # the evaluation.metric that `raflora init` writes
    # For a task with texts as targets: the keys of [data] that every record needs, with the columns' usual names.
    columns: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    minimized: tuple[str, ...] = ()  # metrics besides the loss of which less is better
    sends: str = ""  # what its evaluation sends besides losses and accuracies, in the words of the consent text

    @property
    def has_head(self) -> bool:
        """Whether the model has a new output layer, with one output per label."""
        return self.target in (Target.CLASS, Target.TAGS, Target.LABEL_SET, Target.NUMBER)

    @property
    def adjusts_logits(self) -> bool:
        """Whether training explains a site's class mix away. In NER it follows from topics, which must be learned."""
        return self.target is Target.CLASS

    @property
    def is_squared_error(self) -> bool:
        """Whether the loss is a squared error, which Muon must not overshoot."""
        return self.target is Target.NUMBER

    @property
    def counts_matches(self) -> bool:
        """Whether class counts hold found, missed and spurious labels, instead of one class per record."""
        return self.target in (Target.TAGS, Target.LABEL_SET)

    @property
    def is_language_model(self) -> bool:
        """Whether the model is a decoder that continues a prompt."""
        return self.auto_class in (_LANGUAGE_MODEL, _VISION_LANGUAGE_MODEL)

    @property
    def writes_text(self) -> bool:
        """Whether the model writes text, and so can repeat its records."""
        return self.target in (Target.TEXT, Target.PREFERENCE)

    @property
    def writes_answers(self) -> bool:
        """Whether the model is a language model that learns given answers."""
        return self.is_language_model and self.target is Target.TEXT

    @property
    def is_vision_language(self) -> bool:
        """Whether the model is a language model whose prompts may hold images."""
        return self.auto_class == _VISION_LANGUAGE_MODEL

    @property
    def is_encoder_decoder(self) -> bool:
        """Whether the model encodes its input and then writes a text."""
        return self.target is Target.TEXT and not self.is_language_model

    @property
    def reads_tokens(self) -> bool:
        """Whether the model is known to read tokens: those of its input, or those that it has written."""
        return self.input not in (Input.IMAGE, Input.FEATURES) and self.target is not Target.UNKNOWN

    @property
    def reads_files(self) -> bool:
        """Whether a record's input may be the name of a file."""
        return self.input in (Input.IMAGE, Input.AUDIO) or self.is_vision_language

    @property
    def processor(self) -> str:
        """The transformers class that prepares the input; empty if there is none."""
        if self.is_vision_language:
            return "AutoProcessor"
        others = {Input.IMAGE: "AutoImageProcessor", Input.AUDIO: "AutoProcessor"}
        return others.get(self.input, "AutoTokenizer") if self.auto_class else ""

    @property
    def problem_type(self) -> str | None:
        """The `problem_type` of the model's configuration. Without one, transformers infers it from the labels."""
        return {Target.LABEL_SET: "multi_label_classification", Target.NUMBER: "regression"}.get(self.target)


_TEXTS = "AutoModelForSequenceClassification", "text-classification"
_IMAGES = "AutoModelForImageClassification", "image-classification"
_PROMPTS = ("prompt", "instruction", "question", "input", "query")
_SOURCES = ("source", "src", "source_text", "input_text", *_PROMPTS, "document", "article", "dialogue", "text")
_TARGETS = ("target", "tgt", "target_text", "response", "output", "summary", "highlights", "translation", "answer")
_RECORDINGS = ("audio", "audio_path", "audio_filepath", "file_name", "path", "file", "wav")
_TRANSCRIPTS = ("text", "transcript", "transcription", "sentence")
_CHOSEN = ("chosen", "preferred", "response_chosen", "chosen_response", "preferred_output", "response_j")
_REJECTED = ("rejected", "dispreferred", "response_rejected", "rejected_response", "non_preferred_output", "response_k")
_LABELS_PER_RECORD = "the mean number of true and predicted labels per test record"
_MOMENTS = "the mean and the standard deviation of the test records' targets"

# fmt: off
TASKS: Mapping[str, TaskSpec] = {spec.name: spec for spec in (
    TaskSpec("sequence-classification", "text classification", "classification:SequenceClassification",
             Input.TEXT, Target.CLASS, *_TEXTS, init_metric="balanced_accuracy"),
    TaskSpec("image-classification", "image classification", "classification:ImageClassification",
             Input.IMAGE, Target.CLASS, *_IMAGES, init_metric="balanced_accuracy"),
    TaskSpec("feature-classification", "classification of precomputed features", "classification:FeatureClassification",
             Input.FEATURES, Target.CLASS, "", "", init_metric="balanced_accuracy"),
    TaskSpec(CAUSAL_LM, "text generation", "language.causal:CausalLanguageModel",
             Input.PROMPT, Target.TEXT, _LANGUAGE_MODEL, "text-generation", "whole_answers"),
    TaskSpec("token-classification", "named-entity recognition", "entities.recognition:TokenClassification",
             Input.TEXT, Target.TAGS, "AutoModelForTokenClassification", "token-classification", "f1", "macro_f1"),
    TaskSpec("multi-label-classification", "multi-label text classification", "multi_label:TextMultiLabel",
             Input.TEXT, Target.LABEL_SET, *_TEXTS, "f1", "macro_f1", sends=_LABELS_PER_RECORD),
    TaskSpec("image-multi-label-classification", "multi-label image classification", "multi_label:ImageMultiLabel",
             Input.IMAGE, Target.LABEL_SET, *_IMAGES, "f1", "macro_f1", sends=_LABELS_PER_RECORD),
    TaskSpec("regression", "regression on texts", "regression:TextRegression",
             Input.TEXT, Target.NUMBER, *_TEXTS, "r2", "rmse", minimized=("mae", "rmse"), sends=_MOMENTS),
    TaskSpec("image-regression", "regression on images", "regression:ImageRegression",
             Input.IMAGE, Target.NUMBER, *_IMAGES, "r2", "rmse", minimized=("mae", "rmse"), sends=_MOMENTS),
    TaskSpec(SEQ2SEQ, "summarization or translation", "seq2seq:Seq2Seq",
             Input.PROMPT, Target.TEXT, "AutoModelForSeq2SeqLM", "text2text-generation", "rouge_l", "rouge_l",
             columns={"prompt_column": _SOURCES, "response_column": _TARGETS}),
    TaskSpec("speech-to-text", "speech to text", "speech:SpeechToText",
             Input.AUDIO, Target.TEXT, "AutoModelForSpeechSeq2Seq", "automatic-speech-recognition", "word_accuracy",
             "wer", columns={"audio_column": _RECORDINGS, "text_column": _TRANSCRIPTS}, minimized=("wer",),
             sends="the mean number of words per test transcript"),
    TaskSpec("dpo", "preference tuning", "preferences:PreferenceTuning",
             Input.PROMPT, Target.PREFERENCE, _LANGUAGE_MODEL, "text-generation", "preference_accuracy",
             columns={"prompt_column": (*_PROMPTS, "conversations"), "chosen_column": _CHOSEN,
                      "rejected_column": _REJECTED}),
    TaskSpec(IMAGE_TEXT, "answers about images", "vision.image_text:ImageTextToText",
             Input.PROMPT, Target.TEXT, _VISION_LANGUAGE_MODEL, IMAGE_TEXT, "whole_answers"),
    TaskSpec(CUSTOM, "a custom training script", "", Input.TEXT, Target.UNKNOWN, "", "", init_metric="eval_loss"),
)}
# fmt: on


def task_spec(name: str) -> TaskSpec:
    """Return a task's description. Nothing is known about the task of a later release, as about a custom one."""
    return TASKS.get(name, TASKS[CUSTOM])


def first_with_model_of(name: str) -> str:
    """Return the first task that has this task's model class, and therefore the same head layers."""
    auto_class = task_spec(name).auto_class
    return next((spec.name for spec in TASKS.values() if auto_class and spec.auto_class == auto_class), name)


def whisper_suppression(settings: Mapping[str, Any]) -> dict[str, list[int]]:
    """Return Whisper's generation settings without their ban on characters such as / and :, which transcripts need.

    Only the special tokens stay suppressed. They follow the end-of-text token.
    """
    ends = settings.get("eos_token_id") or 0
    first = min(ends) if isinstance(ends, list) else ends
    names = ("suppress_tokens", "begin_suppress_tokens")
    return {name: [token for token in settings[name] if token >= first] for name in names if settings.get(name)}
