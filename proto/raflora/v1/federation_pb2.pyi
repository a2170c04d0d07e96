from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TaskKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TASK_KIND_UNSPECIFIED: _ClassVar[TaskKind]
    TASK_KIND_TRAIN: _ClassVar[TaskKind]
    TASK_KIND_EVALUATE: _ClassVar[TaskKind]
    TASK_KIND_STATISTICS: _ClassVar[TaskKind]

class MaskedStep(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MASKED_STEP_UNSPECIFIED: _ClassVar[MaskedStep]
    MASKED_STEP_WORK: _ClassVar[MaskedStep]
    MASKED_STEP_SHARE: _ClassVar[MaskedStep]
    MASKED_STEP_MASK: _ClassVar[MaskedStep]
    MASKED_STEP_OPEN: _ClassVar[MaskedStep]
    MASKED_STEP_CONFIRM: _ClassVar[MaskedStep]

class SubmitOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SUBMIT_OUTCOME_UNSPECIFIED: _ClassVar[SubmitOutcome]
    SUBMIT_OUTCOME_ACCEPTED: _ClassVar[SubmitOutcome]
    SUBMIT_OUTCOME_DUPLICATE: _ClassVar[SubmitOutcome]
    SUBMIT_OUTCOME_STALE: _ClassVar[SubmitOutcome]
    SUBMIT_OUTCOME_SUPERSEDED: _ClassVar[SubmitOutcome]
    SUBMIT_OUTCOME_ROUND_CLOSED: _ClassVar[SubmitOutcome]

class ContentEncoding(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CONTENT_ENCODING_UNSPECIFIED: _ClassVar[ContentEncoding]
    CONTENT_ENCODING_BYTE_PLANES: _ClassVar[ContentEncoding]

class LeaseDirective(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEASE_DIRECTIVE_UNSPECIFIED: _ClassVar[LeaseDirective]
    LEASE_DIRECTIVE_CONTINUE: _ClassVar[LeaseDirective]
    LEASE_DIRECTIVE_STOP: _ClassVar[LeaseDirective]
TASK_KIND_UNSPECIFIED: TaskKind
TASK_KIND_TRAIN: TaskKind
TASK_KIND_EVALUATE: TaskKind
TASK_KIND_STATISTICS: TaskKind
MASKED_STEP_UNSPECIFIED: MaskedStep
MASKED_STEP_WORK: MaskedStep
MASKED_STEP_SHARE: MaskedStep
MASKED_STEP_MASK: MaskedStep
MASKED_STEP_OPEN: MaskedStep
MASKED_STEP_CONFIRM: MaskedStep
SUBMIT_OUTCOME_UNSPECIFIED: SubmitOutcome
SUBMIT_OUTCOME_ACCEPTED: SubmitOutcome
SUBMIT_OUTCOME_DUPLICATE: SubmitOutcome
SUBMIT_OUTCOME_STALE: SubmitOutcome
SUBMIT_OUTCOME_SUPERSEDED: SubmitOutcome
SUBMIT_OUTCOME_ROUND_CLOSED: SubmitOutcome
CONTENT_ENCODING_UNSPECIFIED: ContentEncoding
CONTENT_ENCODING_BYTE_PLANES: ContentEncoding
LEASE_DIRECTIVE_UNSPECIFIED: LeaseDirective
LEASE_DIRECTIVE_CONTINUE: LeaseDirective
LEASE_DIRECTIVE_STOP: LeaseDirective

class AdapterSpec(_message.Message):
    __slots__ = ("modules", "tensors")
    MODULES_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    modules: _containers.RepeatedCompositeFieldContainer[ModuleShape]
    tensors: _containers.RepeatedCompositeFieldContainer[TensorShape]
    def __init__(self, modules: _Optional[_Iterable[_Union[ModuleShape, _Mapping]]] = ..., tensors: _Optional[_Iterable[_Union[TensorShape, _Mapping]]] = ...) -> None: ...

class ModuleShape(_message.Message):
    __slots__ = ("name", "out_features", "in_features")
    NAME_FIELD_NUMBER: _ClassVar[int]
    OUT_FEATURES_FIELD_NUMBER: _ClassVar[int]
    IN_FEATURES_FIELD_NUMBER: _ClassVar[int]
    name: str
    out_features: int
    in_features: int
    def __init__(self, name: _Optional[str] = ..., out_features: _Optional[int] = ..., in_features: _Optional[int] = ...) -> None: ...

class TensorShape(_message.Message):
    __slots__ = ("name", "shape")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    name: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ...) -> None: ...

class ModelRequest(_message.Message):
    __slots__ = ("base_model", "base_model_digest", "task", "labels", "target_modules", "modules_to_save", "global_rank", "seed", "prefers_chat", "chat_template", "has_reference")
    BASE_MODEL_FIELD_NUMBER: _ClassVar[int]
    BASE_MODEL_DIGEST_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    TARGET_MODULES_FIELD_NUMBER: _ClassVar[int]
    MODULES_TO_SAVE_FIELD_NUMBER: _ClassVar[int]
    GLOBAL_RANK_FIELD_NUMBER: _ClassVar[int]
    SEED_FIELD_NUMBER: _ClassVar[int]
    PREFERS_CHAT_FIELD_NUMBER: _ClassVar[int]
    CHAT_TEMPLATE_FIELD_NUMBER: _ClassVar[int]
    HAS_REFERENCE_FIELD_NUMBER: _ClassVar[int]
    base_model: str
    base_model_digest: str
    task: str
    labels: _containers.RepeatedScalarFieldContainer[str]
    target_modules: _containers.RepeatedScalarFieldContainer[str]
    modules_to_save: _containers.RepeatedScalarFieldContainer[str]
    global_rank: int
    seed: int
    prefers_chat: bool
    chat_template: str
    has_reference: bool
    def __init__(self, base_model: _Optional[str] = ..., base_model_digest: _Optional[str] = ..., task: _Optional[str] = ..., labels: _Optional[_Iterable[str]] = ..., target_modules: _Optional[_Iterable[str]] = ..., modules_to_save: _Optional[_Iterable[str]] = ..., global_rank: _Optional[int] = ..., seed: _Optional[int] = ..., prefers_chat: bool = ..., chat_template: _Optional[str] = ..., has_reference: bool = ...) -> None: ...

class HandshakeRequest(_message.Message):
    __slots__ = ("protocol_min", "protocol_max", "software_version", "client_id", "has_adapter_muon", "has_chat_adamw")
    PROTOCOL_MIN_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_MAX_FIELD_NUMBER: _ClassVar[int]
    SOFTWARE_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    HAS_ADAPTER_MUON_FIELD_NUMBER: _ClassVar[int]
    HAS_CHAT_ADAMW_FIELD_NUMBER: _ClassVar[int]
    protocol_min: int
    protocol_max: int
    software_version: str
    client_id: str
    has_adapter_muon: bool
    has_chat_adamw: bool
    def __init__(self, protocol_min: _Optional[int] = ..., protocol_max: _Optional[int] = ..., software_version: _Optional[str] = ..., client_id: _Optional[str] = ..., has_adapter_muon: bool = ..., has_chat_adamw: bool = ...) -> None: ...

class HandshakeResponse(_message.Message):
    __slots__ = ("protocol", "software_version", "federation", "model", "wall_time_seconds", "batch_size", "lora_dropout", "rank_levels", "memory_share", "hands_out_remainder", "min_organisations", "trains_core", "trains_core_beside", "wants_statistics", "wants_reports", "initial_adapter_digest", "wants_sums", "sums_reports", "epsilon", "plans_rounds", "uses_adapter_muon", "has_recipe_5", "freezes_token_layers", "max_passes", "uses_replay", "wants_retention")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    SOFTWARE_VERSION_FIELD_NUMBER: _ClassVar[int]
    FEDERATION_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    WALL_TIME_SECONDS_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    LORA_DROPOUT_FIELD_NUMBER: _ClassVar[int]
    RANK_LEVELS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_SHARE_FIELD_NUMBER: _ClassVar[int]
    HANDS_OUT_REMAINDER_FIELD_NUMBER: _ClassVar[int]
    MIN_ORGANISATIONS_FIELD_NUMBER: _ClassVar[int]
    TRAINS_CORE_FIELD_NUMBER: _ClassVar[int]
    TRAINS_CORE_BESIDE_FIELD_NUMBER: _ClassVar[int]
    WANTS_STATISTICS_FIELD_NUMBER: _ClassVar[int]
    WANTS_REPORTS_FIELD_NUMBER: _ClassVar[int]
    INITIAL_ADAPTER_DIGEST_FIELD_NUMBER: _ClassVar[int]
    WANTS_SUMS_FIELD_NUMBER: _ClassVar[int]
    SUMS_REPORTS_FIELD_NUMBER: _ClassVar[int]
    EPSILON_FIELD_NUMBER: _ClassVar[int]
    PLANS_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    USES_ADAPTER_MUON_FIELD_NUMBER: _ClassVar[int]
    HAS_RECIPE_5_FIELD_NUMBER: _ClassVar[int]
    FREEZES_TOKEN_LAYERS_FIELD_NUMBER: _ClassVar[int]
    MAX_PASSES_FIELD_NUMBER: _ClassVar[int]
    USES_REPLAY_FIELD_NUMBER: _ClassVar[int]
    WANTS_RETENTION_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    software_version: str
    federation: str
    model: ModelRequest
    wall_time_seconds: float
    batch_size: int
    lora_dropout: float
    rank_levels: _containers.RepeatedScalarFieldContainer[int]
    memory_share: float
    hands_out_remainder: bool
    min_organisations: int
    trains_core: bool
    trains_core_beside: bool
    wants_statistics: bool
    wants_reports: bool
    initial_adapter_digest: str
    wants_sums: _containers.RepeatedScalarFieldContainer[str]
    sums_reports: bool
    epsilon: float
    plans_rounds: bool
    uses_adapter_muon: bool
    has_recipe_5: bool
    freezes_token_layers: bool
    max_passes: float
    uses_replay: bool
    wants_retention: bool
    def __init__(self, protocol: _Optional[int] = ..., software_version: _Optional[str] = ..., federation: _Optional[str] = ..., model: _Optional[_Union[ModelRequest, _Mapping]] = ..., wall_time_seconds: _Optional[float] = ..., batch_size: _Optional[int] = ..., lora_dropout: _Optional[float] = ..., rank_levels: _Optional[_Iterable[int]] = ..., memory_share: _Optional[float] = ..., hands_out_remainder: bool = ..., min_organisations: _Optional[int] = ..., trains_core: bool = ..., trains_core_beside: bool = ..., wants_statistics: bool = ..., wants_reports: bool = ..., initial_adapter_digest: _Optional[str] = ..., wants_sums: _Optional[_Iterable[str]] = ..., sums_reports: bool = ..., epsilon: _Optional[float] = ..., plans_rounds: bool = ..., uses_adapter_muon: bool = ..., has_recipe_5: bool = ..., freezes_token_layers: bool = ..., max_passes: _Optional[float] = ..., uses_replay: bool = ..., wants_retention: bool = ...) -> None: ...

class RankProfile(_message.Message):
    __slots__ = ("max_rank", "device", "memory_bytes", "num_examples", "examples_per_second", "measured", "evaluates_only", "num_eval_examples", "privacy", "sends_statistics", "min_round_examples", "scores_answers", "batched_examples")
    MAX_RANK_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    MEASURED_FIELD_NUMBER: _ClassVar[int]
    EVALUATES_ONLY_FIELD_NUMBER: _ClassVar[int]
    NUM_EVAL_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    PRIVACY_FIELD_NUMBER: _ClassVar[int]
    SENDS_STATISTICS_FIELD_NUMBER: _ClassVar[int]
    MIN_ROUND_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    SCORES_ANSWERS_FIELD_NUMBER: _ClassVar[int]
    BATCHED_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    max_rank: int
    device: str
    memory_bytes: int
    num_examples: int
    examples_per_second: float
    measured: MemoryMeasurement
    evaluates_only: bool
    num_eval_examples: int
    privacy: PrivacyClaim
    sends_statistics: bool
    min_round_examples: int
    scores_answers: bool
    batched_examples: int
    def __init__(self, max_rank: _Optional[int] = ..., device: _Optional[str] = ..., memory_bytes: _Optional[int] = ..., num_examples: _Optional[int] = ..., examples_per_second: _Optional[float] = ..., measured: _Optional[_Union[MemoryMeasurement, _Mapping]] = ..., evaluates_only: bool = ..., num_eval_examples: _Optional[int] = ..., privacy: _Optional[_Union[PrivacyClaim, _Mapping]] = ..., sends_statistics: bool = ..., min_round_examples: _Optional[int] = ..., scores_answers: bool = ..., batched_examples: _Optional[int] = ...) -> None: ...

class PrivacyClaim(_message.Message):
    __slots__ = ("epsilon", "delta", "shares_noise", "unit", "group_by")
    EPSILON_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    SHARES_NOISE_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    GROUP_BY_FIELD_NUMBER: _ClassVar[int]
    epsilon: float
    delta: float
    shares_noise: bool
    unit: str
    group_by: str
    def __init__(self, epsilon: _Optional[float] = ..., delta: _Optional[float] = ..., shares_noise: bool = ..., unit: _Optional[str] = ..., group_by: _Optional[str] = ...) -> None: ...

class SumRequest(_message.Message):
    __slots__ = ("query", "share", "whitening")
    QUERY_FIELD_NUMBER: _ClassVar[int]
    SHARE_FIELD_NUMBER: _ClassVar[int]
    WHITENING_FIELD_NUMBER: _ClassVar[int]
    query: str
    share: float
    whitening: bytes
    def __init__(self, query: _Optional[str] = ..., share: _Optional[float] = ..., whitening: _Optional[bytes] = ...) -> None: ...

class Protection(_message.Message):
    __slots__ = ("secure_aggregation", "min_organisations", "num_sites", "num_private_sites", "max_epsilon", "max_delta")
    SECURE_AGGREGATION_FIELD_NUMBER: _ClassVar[int]
    MIN_ORGANISATIONS_FIELD_NUMBER: _ClassVar[int]
    NUM_SITES_FIELD_NUMBER: _ClassVar[int]
    NUM_PRIVATE_SITES_FIELD_NUMBER: _ClassVar[int]
    MAX_EPSILON_FIELD_NUMBER: _ClassVar[int]
    MAX_DELTA_FIELD_NUMBER: _ClassVar[int]
    secure_aggregation: bool
    min_organisations: int
    num_sites: int
    num_private_sites: int
    max_epsilon: float
    max_delta: float
    def __init__(self, secure_aggregation: bool = ..., min_organisations: _Optional[int] = ..., num_sites: _Optional[int] = ..., num_private_sites: _Optional[int] = ..., max_epsilon: _Optional[float] = ..., max_delta: _Optional[float] = ...) -> None: ...

class MemoryMeasurement(_message.Message):
    __slots__ = ("base_bytes", "bytes_per_rank", "micro_batch", "quantization")
    BASE_BYTES_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_RANK_FIELD_NUMBER: _ClassVar[int]
    MICRO_BATCH_FIELD_NUMBER: _ClassVar[int]
    QUANTIZATION_FIELD_NUMBER: _ClassVar[int]
    base_bytes: int
    bytes_per_rank: int
    micro_batch: int
    quantization: str
    def __init__(self, base_bytes: _Optional[int] = ..., bytes_per_rank: _Optional[int] = ..., micro_batch: _Optional[int] = ..., quantization: _Optional[str] = ...) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("protocol", "client_id", "enrol_key", "profile", "base_model_digest", "spec", "software_version", "takes_remainder", "masks_updates", "reading", "trains_cores", "trains_cores_beside", "data", "preprocessing", "follows_conventions", "masks_cores", "sums_reports", "adds_noised_sums", "knows_token_layers")
    class ReadingEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    PROFILE_FIELD_NUMBER: _ClassVar[int]
    BASE_MODEL_DIGEST_FIELD_NUMBER: _ClassVar[int]
    SPEC_FIELD_NUMBER: _ClassVar[int]
    SOFTWARE_VERSION_FIELD_NUMBER: _ClassVar[int]
    TAKES_REMAINDER_FIELD_NUMBER: _ClassVar[int]
    MASKS_UPDATES_FIELD_NUMBER: _ClassVar[int]
    READING_FIELD_NUMBER: _ClassVar[int]
    TRAINS_CORES_FIELD_NUMBER: _ClassVar[int]
    TRAINS_CORES_BESIDE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    PREPROCESSING_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_CONVENTIONS_FIELD_NUMBER: _ClassVar[int]
    MASKS_CORES_FIELD_NUMBER: _ClassVar[int]
    SUMS_REPORTS_FIELD_NUMBER: _ClassVar[int]
    ADDS_NOISED_SUMS_FIELD_NUMBER: _ClassVar[int]
    KNOWS_TOKEN_LAYERS_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    client_id: str
    enrol_key: str
    profile: RankProfile
    base_model_digest: str
    spec: AdapterSpec
    software_version: str
    takes_remainder: bool
    masks_updates: bool
    reading: _containers.ScalarMap[str, str]
    trains_cores: bool
    trains_cores_beside: bool
    data: DataSummary
    preprocessing: Preprocessing
    follows_conventions: bool
    masks_cores: bool
    sums_reports: bool
    adds_noised_sums: bool
    knows_token_layers: bool
    def __init__(self, protocol: _Optional[int] = ..., client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., profile: _Optional[_Union[RankProfile, _Mapping]] = ..., base_model_digest: _Optional[str] = ..., spec: _Optional[_Union[AdapterSpec, _Mapping]] = ..., software_version: _Optional[str] = ..., takes_remainder: bool = ..., masks_updates: bool = ..., reading: _Optional[_Mapping[str, str]] = ..., trains_cores: bool = ..., trains_cores_beside: bool = ..., data: _Optional[_Union[DataSummary, _Mapping]] = ..., preprocessing: _Optional[_Union[Preprocessing, _Mapping]] = ..., follows_conventions: bool = ..., masks_cores: bool = ..., sums_reports: bool = ..., adds_noised_sums: bool = ..., knows_token_layers: bool = ...) -> None: ...

class Preprocessing(_message.Message):
    __slots__ = ("max_length", "text_pair", "prompt_format", "prompt_template", "has_context", "chat_date", "strips_eos", "image_size", "image_crop", "image_mode", "image_range", "replaces_windows", "processor_options", "enable_thinking", "has_options", "prompt_parts")
    MAX_LENGTH_FIELD_NUMBER: _ClassVar[int]
    TEXT_PAIR_FIELD_NUMBER: _ClassVar[int]
    PROMPT_FORMAT_FIELD_NUMBER: _ClassVar[int]
    PROMPT_TEMPLATE_FIELD_NUMBER: _ClassVar[int]
    HAS_CONTEXT_FIELD_NUMBER: _ClassVar[int]
    CHAT_DATE_FIELD_NUMBER: _ClassVar[int]
    STRIPS_EOS_FIELD_NUMBER: _ClassVar[int]
    IMAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    IMAGE_CROP_FIELD_NUMBER: _ClassVar[int]
    IMAGE_MODE_FIELD_NUMBER: _ClassVar[int]
    IMAGE_RANGE_FIELD_NUMBER: _ClassVar[int]
    REPLACES_WINDOWS_FIELD_NUMBER: _ClassVar[int]
    PROCESSOR_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    ENABLE_THINKING_FIELD_NUMBER: _ClassVar[int]
    HAS_OPTIONS_FIELD_NUMBER: _ClassVar[int]
    PROMPT_PARTS_FIELD_NUMBER: _ClassVar[int]
    max_length: int
    text_pair: bool
    prompt_format: str
    prompt_template: str
    has_context: bool
    chat_date: str
    strips_eos: bool
    image_size: int
    image_crop: bool
    image_mode: str
    image_range: _containers.RepeatedScalarFieldContainer[float]
    replaces_windows: bool
    processor_options: str
    enable_thinking: bool
    has_options: bool
    prompt_parts: str
    def __init__(self, max_length: _Optional[int] = ..., text_pair: bool = ..., prompt_format: _Optional[str] = ..., prompt_template: _Optional[str] = ..., has_context: bool = ..., chat_date: _Optional[str] = ..., strips_eos: bool = ..., image_size: _Optional[int] = ..., image_crop: bool = ..., image_mode: _Optional[str] = ..., image_range: _Optional[_Iterable[float]] = ..., replaces_windows: bool = ..., processor_options: _Optional[str] = ..., enable_thinking: bool = ..., has_options: bool = ..., prompt_parts: _Optional[str] = ...) -> None: ...

class DataSummary(_message.Message):
    __slots__ = ("num_records", "class_counts", "test_class_counts", "lengths", "max_length", "num_truncated", "num_empty", "num_duplicates", "train_digest", "test_digest", "status")
    NUM_RECORDS_FIELD_NUMBER: _ClassVar[int]
    CLASS_COUNTS_FIELD_NUMBER: _ClassVar[int]
    TEST_CLASS_COUNTS_FIELD_NUMBER: _ClassVar[int]
    LENGTHS_FIELD_NUMBER: _ClassVar[int]
    MAX_LENGTH_FIELD_NUMBER: _ClassVar[int]
    NUM_TRUNCATED_FIELD_NUMBER: _ClassVar[int]
    NUM_EMPTY_FIELD_NUMBER: _ClassVar[int]
    NUM_DUPLICATES_FIELD_NUMBER: _ClassVar[int]
    TRAIN_DIGEST_FIELD_NUMBER: _ClassVar[int]
    TEST_DIGEST_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    num_records: int
    class_counts: _containers.RepeatedScalarFieldContainer[int]
    test_class_counts: _containers.RepeatedScalarFieldContainer[int]
    lengths: _containers.RepeatedScalarFieldContainer[int]
    max_length: int
    num_truncated: int
    num_empty: int
    num_duplicates: int
    train_digest: str
    test_digest: str
    status: str
    def __init__(self, num_records: _Optional[int] = ..., class_counts: _Optional[_Iterable[int]] = ..., test_class_counts: _Optional[_Iterable[int]] = ..., lengths: _Optional[_Iterable[int]] = ..., max_length: _Optional[int] = ..., num_truncated: _Optional[int] = ..., num_empty: _Optional[int] = ..., num_duplicates: _Optional[int] = ..., train_digest: _Optional[str] = ..., test_digest: _Optional[str] = ..., status: _Optional[str] = ...) -> None: ...

class JoinResponse(_message.Message):
    __slots__ = ("lora_rank", "manifest_digest", "heartbeat_seconds", "lease_ttl_seconds", "chunk_bytes", "wire_dtype", "status_sentence", "rank_reason", "warnings", "initial_findings")
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_DIGEST_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_TTL_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CHUNK_BYTES_FIELD_NUMBER: _ClassVar[int]
    WIRE_DTYPE_FIELD_NUMBER: _ClassVar[int]
    STATUS_SENTENCE_FIELD_NUMBER: _ClassVar[int]
    RANK_REASON_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FINDINGS_FIELD_NUMBER: _ClassVar[int]
    lora_rank: int
    manifest_digest: str
    heartbeat_seconds: float
    lease_ttl_seconds: float
    chunk_bytes: int
    wire_dtype: str
    status_sentence: str
    rank_reason: str
    warnings: _containers.RepeatedScalarFieldContainer[str]
    initial_findings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, lora_rank: _Optional[int] = ..., manifest_digest: _Optional[str] = ..., heartbeat_seconds: _Optional[float] = ..., lease_ttl_seconds: _Optional[float] = ..., chunk_bytes: _Optional[int] = ..., wire_dtype: _Optional[str] = ..., status_sentence: _Optional[str] = ..., rank_reason: _Optional[str] = ..., warnings: _Optional[_Iterable[str]] = ..., initial_findings: _Optional[_Iterable[str]] = ...) -> None: ...

class PollTaskRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "wait_seconds", "session", "wants_result", "takes_fine_remainder", "takes_ternary_remainder", "takes_rotated_remainder", "takes_unbuilt_slice")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    WANTS_RESULT_FIELD_NUMBER: _ClassVar[int]
    TAKES_FINE_REMAINDER_FIELD_NUMBER: _ClassVar[int]
    TAKES_TERNARY_REMAINDER_FIELD_NUMBER: _ClassVar[int]
    TAKES_ROTATED_REMAINDER_FIELD_NUMBER: _ClassVar[int]
    TAKES_UNBUILT_SLICE_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    wait_seconds: float
    session: str
    wants_result: bool
    takes_fine_remainder: bool
    takes_ternary_remainder: bool
    takes_rotated_remainder: bool
    takes_unbuilt_slice: bool
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., wait_seconds: _Optional[float] = ..., session: _Optional[str] = ..., wants_result: bool = ..., takes_fine_remainder: bool = ..., takes_ternary_remainder: bool = ..., takes_rotated_remainder: bool = ..., takes_unbuilt_slice: bool = ...) -> None: ...

class PollTaskResponse(_message.Message):
    __slots__ = ("task", "finished", "status_sentence", "result", "best", "result_warning", "whole", "temperature", "adapter_digest")
    TASK_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    STATUS_SENTENCE_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    RESULT_WARNING_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FIELD_NUMBER: _ClassVar[int]
    TEMPERATURE_FIELD_NUMBER: _ClassVar[int]
    ADAPTER_DIGEST_FIELD_NUMBER: _ClassVar[int]
    task: Task
    finished: bool
    status_sentence: str
    result: Result
    best: Result
    result_warning: str
    whole: Result
    temperature: float
    adapter_digest: str
    def __init__(self, task: _Optional[_Union[Task, _Mapping]] = ..., finished: bool = ..., status_sentence: _Optional[str] = ..., result: _Optional[_Union[Result, _Mapping]] = ..., best: _Optional[_Union[Result, _Mapping]] = ..., result_warning: _Optional[str] = ..., whole: _Optional[_Union[Result, _Mapping]] = ..., temperature: _Optional[float] = ..., adapter_digest: _Optional[str] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("adapter", "remainder", "lora_rank", "scaling", "round", "plan", "evaluation")
    ADAPTER_FIELD_NUMBER: _ClassVar[int]
    REMAINDER_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    SCALING_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    EVALUATION_FIELD_NUMBER: _ClassVar[int]
    adapter: BlobReference
    remainder: BlobReference
    lora_rank: int
    scaling: float
    round: int
    plan: TrainingPlan
    evaluation: EvaluationPlan
    def __init__(self, adapter: _Optional[_Union[BlobReference, _Mapping]] = ..., remainder: _Optional[_Union[BlobReference, _Mapping]] = ..., lora_rank: _Optional[int] = ..., scaling: _Optional[float] = ..., round: _Optional[int] = ..., plan: _Optional[_Union[TrainingPlan, _Mapping]] = ..., evaluation: _Optional[_Union[EvaluationPlan, _Mapping]] = ...) -> None: ...

class Task(_message.Message):
    __slots__ = ("kind", "round", "attempt", "lease_token", "lora_rank", "scaling", "adapter", "plan", "deadline_seconds", "manifest_digest", "evaluation", "remainder", "num_rounds", "masked", "max_change", "steps_changed", "discarded_rounds", "reference", "reference_remainder", "rank_reason", "rank_warning", "sum_request", "time_limit_seconds", "continues_round", "transfer")
    KIND_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    LEASE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    SCALING_FIELD_NUMBER: _ClassVar[int]
    ADAPTER_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_DIGEST_FIELD_NUMBER: _ClassVar[int]
    EVALUATION_FIELD_NUMBER: _ClassVar[int]
    REMAINDER_FIELD_NUMBER: _ClassVar[int]
    NUM_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    MASKED_FIELD_NUMBER: _ClassVar[int]
    MAX_CHANGE_FIELD_NUMBER: _ClassVar[int]
    STEPS_CHANGED_FIELD_NUMBER: _ClassVar[int]
    DISCARDED_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_FIELD_NUMBER: _ClassVar[int]
    REFERENCE_REMAINDER_FIELD_NUMBER: _ClassVar[int]
    RANK_REASON_FIELD_NUMBER: _ClassVar[int]
    RANK_WARNING_FIELD_NUMBER: _ClassVar[int]
    SUM_REQUEST_FIELD_NUMBER: _ClassVar[int]
    TIME_LIMIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CONTINUES_ROUND_FIELD_NUMBER: _ClassVar[int]
    TRANSFER_FIELD_NUMBER: _ClassVar[int]
    kind: TaskKind
    round: int
    attempt: int
    lease_token: int
    lora_rank: int
    scaling: float
    adapter: BlobReference
    plan: TrainingPlan
    deadline_seconds: float
    manifest_digest: str
    evaluation: EvaluationPlan
    remainder: BlobReference
    num_rounds: int
    masked: MaskedTask
    max_change: float
    steps_changed: bool
    discarded_rounds: _containers.RepeatedScalarFieldContainer[int]
    reference: BlobReference
    reference_remainder: BlobReference
    rank_reason: str
    rank_warning: str
    sum_request: SumRequest
    time_limit_seconds: float
    continues_round: int
    transfer: ChangeTransfer
    def __init__(self, kind: _Optional[_Union[TaskKind, str]] = ..., round: _Optional[int] = ..., attempt: _Optional[int] = ..., lease_token: _Optional[int] = ..., lora_rank: _Optional[int] = ..., scaling: _Optional[float] = ..., adapter: _Optional[_Union[BlobReference, _Mapping]] = ..., plan: _Optional[_Union[TrainingPlan, _Mapping]] = ..., deadline_seconds: _Optional[float] = ..., manifest_digest: _Optional[str] = ..., evaluation: _Optional[_Union[EvaluationPlan, _Mapping]] = ..., remainder: _Optional[_Union[BlobReference, _Mapping]] = ..., num_rounds: _Optional[int] = ..., masked: _Optional[_Union[MaskedTask, _Mapping]] = ..., max_change: _Optional[float] = ..., steps_changed: bool = ..., discarded_rounds: _Optional[_Iterable[int]] = ..., reference: _Optional[_Union[BlobReference, _Mapping]] = ..., reference_remainder: _Optional[_Union[BlobReference, _Mapping]] = ..., rank_reason: _Optional[str] = ..., rank_warning: _Optional[str] = ..., sum_request: _Optional[_Union[SumRequest, _Mapping]] = ..., time_limit_seconds: _Optional[float] = ..., continues_round: _Optional[int] = ..., transfer: _Optional[_Union[ChangeTransfer, _Mapping]] = ...) -> None: ...

class ChangeTransfer(_message.Message):
    __slots__ = ("replica_digest", "patches", "accepted_digest", "change_bounds")
    REPLICA_DIGEST_FIELD_NUMBER: _ClassVar[int]
    PATCHES_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_DIGEST_FIELD_NUMBER: _ClassVar[int]
    CHANGE_BOUNDS_FIELD_NUMBER: _ClassVar[int]
    replica_digest: str
    patches: _containers.RepeatedCompositeFieldContainer[ReplicaPatch]
    accepted_digest: str
    change_bounds: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, replica_digest: _Optional[str] = ..., patches: _Optional[_Iterable[_Union[ReplicaPatch, _Mapping]]] = ..., accepted_digest: _Optional[str] = ..., change_bounds: _Optional[_Iterable[float]] = ...) -> None: ...

class ReplicaPatch(_message.Message):
    __slots__ = ("base_digest", "digest")
    BASE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    base_digest: str
    digest: str
    def __init__(self, base_digest: _Optional[str] = ..., digest: _Optional[str] = ...) -> None: ...

class MaskedTask(_message.Message):
    __slots__ = ("step", "min_organisations", "members", "offers_confirmation")
    STEP_FIELD_NUMBER: _ClassVar[int]
    MIN_ORGANISATIONS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    OFFERS_CONFIRMATION_FIELD_NUMBER: _ClassVar[int]
    step: MaskedStep
    min_organisations: int
    members: _containers.RepeatedCompositeFieldContainer[MaskedMember]
    offers_confirmation: bool
    def __init__(self, step: _Optional[_Union[MaskedStep, str]] = ..., min_organisations: _Optional[int] = ..., members: _Optional[_Iterable[_Union[MaskedMember, _Mapping]]] = ..., offers_confirmation: bool = ...) -> None: ...

class MaskedMember(_message.Message):
    __slots__ = ("client_id", "lora_rank", "keys", "sealed", "has_arrived", "confirmation")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SEALED_FIELD_NUMBER: _ClassVar[int]
    HAS_ARRIVED_FIELD_NUMBER: _ClassVar[int]
    CONFIRMATION_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    lora_rank: int
    keys: bytes
    sealed: bytes
    has_arrived: bool
    confirmation: bytes
    def __init__(self, client_id: _Optional[str] = ..., lora_rank: _Optional[int] = ..., keys: _Optional[bytes] = ..., sealed: _Optional[bytes] = ..., has_arrived: bool = ..., confirmation: _Optional[bytes] = ...) -> None: ...

class EvaluationPlan(_message.Message):
    __slots__ = ("method", "max_new_tokens", "match", "max_examples", "max_count_bytes", "metric", "answer_metric")
    METHOD_FIELD_NUMBER: _ClassVar[int]
    MAX_NEW_TOKENS_FIELD_NUMBER: _ClassVar[int]
    MATCH_FIELD_NUMBER: _ClassVar[int]
    MAX_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    MAX_COUNT_BYTES_FIELD_NUMBER: _ClassVar[int]
    METRIC_FIELD_NUMBER: _ClassVar[int]
    ANSWER_METRIC_FIELD_NUMBER: _ClassVar[int]
    method: str
    max_new_tokens: int
    match: str
    max_examples: int
    max_count_bytes: int
    metric: str
    answer_metric: str
    def __init__(self, method: _Optional[str] = ..., max_new_tokens: _Optional[int] = ..., match: _Optional[str] = ..., max_examples: _Optional[int] = ..., max_count_bytes: _Optional[int] = ..., metric: _Optional[str] = ..., answer_metric: _Optional[str] = ...) -> None: ...

class BlobReference(_message.Message):
    __slots__ = ("digest", "size_bytes")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    digest: str
    size_bytes: int
    def __init__(self, digest: _Optional[str] = ..., size_bytes: _Optional[int] = ...) -> None: ...

class TrainingPlan(_message.Message):
    __slots__ = ("learning_rate", "local_steps", "local_epochs", "batch_size", "weight_decay", "max_grad_norm", "warmup_steps", "seed", "freezes_lora_a", "lora_dropout", "freezes_head", "muon_step", "skew_factor", "corrects_drift", "recipe_name", "epoch_parts", "part_number", "omits_step_weights", "uses_adapter_muon", "freezes_token_layers", "skips_rounds", "has_step_weights", "balances_sites", "uses_replay")
    LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    LOCAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_DECAY_FIELD_NUMBER: _ClassVar[int]
    MAX_GRAD_NORM_FIELD_NUMBER: _ClassVar[int]
    WARMUP_STEPS_FIELD_NUMBER: _ClassVar[int]
    SEED_FIELD_NUMBER: _ClassVar[int]
    FREEZES_LORA_A_FIELD_NUMBER: _ClassVar[int]
    LORA_DROPOUT_FIELD_NUMBER: _ClassVar[int]
    FREEZES_HEAD_FIELD_NUMBER: _ClassVar[int]
    MUON_STEP_FIELD_NUMBER: _ClassVar[int]
    SKEW_FACTOR_FIELD_NUMBER: _ClassVar[int]
    CORRECTS_DRIFT_FIELD_NUMBER: _ClassVar[int]
    RECIPE_NAME_FIELD_NUMBER: _ClassVar[int]
    EPOCH_PARTS_FIELD_NUMBER: _ClassVar[int]
    PART_NUMBER_FIELD_NUMBER: _ClassVar[int]
    OMITS_STEP_WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    USES_ADAPTER_MUON_FIELD_NUMBER: _ClassVar[int]
    FREEZES_TOKEN_LAYERS_FIELD_NUMBER: _ClassVar[int]
    SKIPS_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    HAS_STEP_WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    BALANCES_SITES_FIELD_NUMBER: _ClassVar[int]
    USES_REPLAY_FIELD_NUMBER: _ClassVar[int]
    learning_rate: float
    local_steps: int
    local_epochs: float
    batch_size: int
    weight_decay: float
    max_grad_norm: float
    warmup_steps: int
    seed: int
    freezes_lora_a: bool
    lora_dropout: float
    freezes_head: bool
    muon_step: float
    skew_factor: float
    corrects_drift: bool
    recipe_name: str
    epoch_parts: int
    part_number: int
    omits_step_weights: bool
    uses_adapter_muon: bool
    freezes_token_layers: bool
    skips_rounds: bool
    has_step_weights: bool
    balances_sites: bool
    uses_replay: bool
    def __init__(self, learning_rate: _Optional[float] = ..., local_steps: _Optional[int] = ..., local_epochs: _Optional[float] = ..., batch_size: _Optional[int] = ..., weight_decay: _Optional[float] = ..., max_grad_norm: _Optional[float] = ..., warmup_steps: _Optional[int] = ..., seed: _Optional[int] = ..., freezes_lora_a: bool = ..., lora_dropout: _Optional[float] = ..., freezes_head: bool = ..., muon_step: _Optional[float] = ..., skew_factor: _Optional[float] = ..., corrects_drift: bool = ..., recipe_name: _Optional[str] = ..., epoch_parts: _Optional[int] = ..., part_number: _Optional[int] = ..., omits_step_weights: bool = ..., uses_adapter_muon: bool = ..., freezes_token_layers: bool = ..., skips_rounds: bool = ..., has_step_weights: bool = ..., balances_sites: bool = ..., uses_replay: bool = ...) -> None: ...

class HeartbeatRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "lease_token", "progress", "session")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    lease_token: int
    progress: Progress
    session: str
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., lease_token: _Optional[int] = ..., progress: _Optional[_Union[Progress, _Mapping]] = ..., session: _Optional[str] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("activity", "step", "total_steps", "train_loss", "waiting_seconds", "is_advancing")
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    TRAIN_LOSS_FIELD_NUMBER: _ClassVar[int]
    WAITING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    IS_ADVANCING_FIELD_NUMBER: _ClassVar[int]
    activity: str
    step: int
    total_steps: int
    train_loss: float
    waiting_seconds: float
    is_advancing: bool
    def __init__(self, activity: _Optional[str] = ..., step: _Optional[int] = ..., total_steps: _Optional[int] = ..., train_loss: _Optional[float] = ..., waiting_seconds: _Optional[float] = ..., is_advancing: bool = ...) -> None: ...

class HeartbeatResponse(_message.Message):
    __slots__ = ("directive",)
    DIRECTIVE_FIELD_NUMBER: _ClassVar[int]
    directive: LeaseDirective
    def __init__(self, directive: _Optional[_Union[LeaseDirective, str]] = ...) -> None: ...

class DownloadAdapterRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "digest", "offset", "encodings")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    ENCODINGS_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    digest: str
    offset: int
    encodings: _containers.RepeatedScalarFieldContainer[ContentEncoding]
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., digest: _Optional[str] = ..., offset: _Optional[int] = ..., encodings: _Optional[_Iterable[_Union[ContentEncoding, str]]] = ...) -> None: ...

class DownloadAdapterResponse(_message.Message):
    __slots__ = ("data", "planes")
    DATA_FIELD_NUMBER: _ClassVar[int]
    PLANES_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    planes: bytes
    def __init__(self, data: _Optional[bytes] = ..., planes: _Optional[bytes] = ...) -> None: ...

class LocateAdapterRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "digest", "offset")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    digest: str
    offset: int
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., digest: _Optional[str] = ..., offset: _Optional[int] = ...) -> None: ...

class LocateAdapterResponse(_message.Message):
    __slots__ = ("addresses", "piece_bytes")
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    PIECE_BYTES_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.RepeatedScalarFieldContainer[str]
    piece_bytes: int
    def __init__(self, addresses: _Optional[_Iterable[str]] = ..., piece_bytes: _Optional[int] = ...) -> None: ...

class BeginUploadRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "lease_token", "blob")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    BLOB_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    lease_token: int
    blob: BlobReference
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., lease_token: _Optional[int] = ..., blob: _Optional[_Union[BlobReference, _Mapping]] = ...) -> None: ...

class BeginUploadResponse(_message.Message):
    __slots__ = ("committed_bytes", "encodings")
    COMMITTED_BYTES_FIELD_NUMBER: _ClassVar[int]
    ENCODINGS_FIELD_NUMBER: _ClassVar[int]
    committed_bytes: int
    encodings: _containers.RepeatedScalarFieldContainer[ContentEncoding]
    def __init__(self, committed_bytes: _Optional[int] = ..., encodings: _Optional[_Iterable[_Union[ContentEncoding, str]]] = ...) -> None: ...

class UploadAdapterRequest(_message.Message):
    __slots__ = ("data", "planes")
    DATA_FIELD_NUMBER: _ClassVar[int]
    PLANES_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    planes: bytes
    def __init__(self, data: _Optional[bytes] = ..., planes: _Optional[bytes] = ...) -> None: ...

class UploadAdapterResponse(_message.Message):
    __slots__ = ("committed_bytes",)
    COMMITTED_BYTES_FIELD_NUMBER: _ClassVar[int]
    committed_bytes: int
    def __init__(self, committed_bytes: _Optional[int] = ...) -> None: ...

class CollectUploadRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "digest")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    digest: str
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., digest: _Optional[str] = ...) -> None: ...

class CollectUploadResponse(_message.Message):
    __slots__ = ("committed_bytes", "addresses", "piece_bytes")
    COMMITTED_BYTES_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    PIECE_BYTES_FIELD_NUMBER: _ClassVar[int]
    committed_bytes: int
    addresses: _containers.RepeatedScalarFieldContainer[str]
    piece_bytes: int
    def __init__(self, committed_bytes: _Optional[int] = ..., addresses: _Optional[_Iterable[str]] = ..., piece_bytes: _Optional[int] = ...) -> None: ...

class QueryUploadRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "digest")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    digest: str
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., digest: _Optional[str] = ...) -> None: ...

class QueryUploadResponse(_message.Message):
    __slots__ = ("committed_bytes",)
    COMMITTED_BYTES_FIELD_NUMBER: _ClassVar[int]
    committed_bytes: int
    def __init__(self, committed_bytes: _Optional[int] = ...) -> None: ...

class SubmitUpdateRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "lease_token", "round", "attempt", "blob", "slice_digest", "num_examples", "metrics", "training_seconds", "steps", "planned_steps")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    BLOB_FIELD_NUMBER: _ClassVar[int]
    SLICE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    TRAINING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    PLANNED_STEPS_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    lease_token: int
    round: int
    attempt: int
    blob: BlobReference
    slice_digest: str
    num_examples: int
    metrics: _containers.ScalarMap[str, float]
    training_seconds: float
    steps: int
    planned_steps: int
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., lease_token: _Optional[int] = ..., round: _Optional[int] = ..., attempt: _Optional[int] = ..., blob: _Optional[_Union[BlobReference, _Mapping]] = ..., slice_digest: _Optional[str] = ..., num_examples: _Optional[int] = ..., metrics: _Optional[_Mapping[str, float]] = ..., training_seconds: _Optional[float] = ..., steps: _Optional[int] = ..., planned_steps: _Optional[int] = ...) -> None: ...

class SubmitUpdateResponse(_message.Message):
    __slots__ = ("outcome",)
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    outcome: SubmitOutcome
    def __init__(self, outcome: _Optional[_Union[SubmitOutcome, str]] = ...) -> None: ...

class AnswerStepRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "lease_token", "round", "attempt", "step", "content", "of_evaluation")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    OF_EVALUATION_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    lease_token: int
    round: int
    attempt: int
    step: MaskedStep
    content: bytes
    of_evaluation: bool
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., lease_token: _Optional[int] = ..., round: _Optional[int] = ..., attempt: _Optional[int] = ..., step: _Optional[_Union[MaskedStep, str]] = ..., content: _Optional[bytes] = ..., of_evaluation: bool = ...) -> None: ...

class AnswerStepResponse(_message.Message):
    __slots__ = ("outcome",)
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    outcome: SubmitOutcome
    def __init__(self, outcome: _Optional[_Union[SubmitOutcome, str]] = ...) -> None: ...

class SubmitEvaluationRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "lease_token", "round", "attempt", "slice_digest", "num_examples", "metrics", "class_counts", "counts_status", "sums", "keys", "test_version")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    SLICE_DIGEST_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    CLASS_COUNTS_FIELD_NUMBER: _ClassVar[int]
    COUNTS_STATUS_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    TEST_VERSION_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    lease_token: int
    round: int
    attempt: int
    slice_digest: str
    num_examples: int
    metrics: _containers.ScalarMap[str, float]
    class_counts: bytes
    counts_status: str
    sums: _containers.RepeatedCompositeFieldContainer[SiteSum]
    keys: bytes
    test_version: int
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., lease_token: _Optional[int] = ..., round: _Optional[int] = ..., attempt: _Optional[int] = ..., slice_digest: _Optional[str] = ..., num_examples: _Optional[int] = ..., metrics: _Optional[_Mapping[str, float]] = ..., class_counts: _Optional[bytes] = ..., counts_status: _Optional[str] = ..., sums: _Optional[_Iterable[_Union[SiteSum, _Mapping]]] = ..., keys: _Optional[bytes] = ..., test_version: _Optional[int] = ...) -> None: ...

class SiteSum(_message.Message):
    __slots__ = ("name", "values")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    name: str
    values: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, name: _Optional[str] = ..., values: _Optional[_Iterable[float]] = ...) -> None: ...

class SubmitEvaluationResponse(_message.Message):
    __slots__ = ("outcome",)
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    outcome: SubmitOutcome
    def __init__(self, outcome: _Optional[_Union[SubmitOutcome, str]] = ...) -> None: ...

class FailTaskRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "lease_token", "reason", "message", "upload_timed_out")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    LEASE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    UPLOAD_TIMED_OUT_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    lease_token: int
    reason: str
    message: str
    upload_timed_out: bool
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., lease_token: _Optional[int] = ..., reason: _Optional[str] = ..., message: _Optional[str] = ..., upload_timed_out: bool = ...) -> None: ...

class FailTaskResponse(_message.Message):
    __slots__ = ("will_retry",)
    WILL_RETRY_FIELD_NUMBER: _ClassVar[int]
    will_retry: bool
    def __init__(self, will_retry: bool = ...) -> None: ...

class ReportGainRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "alone", "together", "home", "give_or_take", "kept", "metric_name", "further")
    class FurtherEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    ALONE_FIELD_NUMBER: _ClassVar[int]
    TOGETHER_FIELD_NUMBER: _ClassVar[int]
    HOME_FIELD_NUMBER: _ClassVar[int]
    GIVE_OR_TAKE_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    METRIC_NAME_FIELD_NUMBER: _ClassVar[int]
    FURTHER_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    alone: float
    together: float
    home: float
    give_or_take: float
    kept: str
    metric_name: str
    further: _containers.ScalarMap[str, float]
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., alone: _Optional[float] = ..., together: _Optional[float] = ..., home: _Optional[float] = ..., give_or_take: _Optional[float] = ..., kept: _Optional[str] = ..., metric_name: _Optional[str] = ..., further: _Optional[_Mapping[str, float]] = ...) -> None: ...

class ReportGainResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Retention(_message.Message):
    __slots__ = ("round", "base", "kept")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    round: int
    base: _containers.RepeatedScalarFieldContainer[int]
    kept: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, round: _Optional[int] = ..., base: _Optional[_Iterable[int]] = ..., kept: _Optional[_Iterable[int]] = ...) -> None: ...

class ReportRetentionRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "retention")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    retention: Retention
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., retention: _Optional[_Union[Retention, _Mapping]] = ...) -> None: ...

class ReportRetentionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReportClearanceRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "round", "clearance")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    CLEARANCE_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    round: int
    clearance: str
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., round: _Optional[int] = ..., clearance: _Optional[str] = ...) -> None: ...

class ReportClearanceResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LeaveRequest(_message.Message):
    __slots__ = ("client_id", "enrol_key", "reason")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ENROL_KEY_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    enrol_key: str
    reason: str
    def __init__(self, client_id: _Optional[str] = ..., enrol_key: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class LeaveResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
