from raflora.v1 import federation_pb2 as _federation_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Phase(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    PHASE_UNSPECIFIED: _ClassVar[Phase]
    PHASE_WAITING_FOR_SPEC: _ClassVar[Phase]
    PHASE_WAITING_FOR_CLIENTS: _ClassVar[Phase]
    PHASE_TRAINING: _ClassVar[Phase]
    PHASE_AGGREGATING: _ClassVar[Phase]
    PHASE_EVALUATING: _ClassVar[Phase]
    PHASE_FINISHED: _ClassVar[Phase]

class AssignmentState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ASSIGNMENT_STATE_UNSPECIFIED: _ClassVar[AssignmentState]
    ASSIGNMENT_STATE_WAITING: _ClassVar[AssignmentState]
    ASSIGNMENT_STATE_WORKING: _ClassVar[AssignmentState]
    ASSIGNMENT_STATE_DONE: _ClassVar[AssignmentState]
    ASSIGNMENT_STATE_FAILED: _ClassVar[AssignmentState]
PHASE_UNSPECIFIED: Phase
PHASE_WAITING_FOR_SPEC: Phase
PHASE_WAITING_FOR_CLIENTS: Phase
PHASE_TRAINING: Phase
PHASE_AGGREGATING: Phase
PHASE_EVALUATING: Phase
PHASE_FINISHED: Phase
ASSIGNMENT_STATE_UNSPECIFIED: AssignmentState
ASSIGNMENT_STATE_WAITING: AssignmentState
ASSIGNMENT_STATE_WORKING: AssignmentState
ASSIGNMENT_STATE_DONE: AssignmentState
ASSIGNMENT_STATE_FAILED: AssignmentState

class GetStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetStatusResponse(_message.Message):
    __slots__ = ("status",)
    STATUS_FIELD_NUMBER: _ClassVar[int]
    status: FederationStatus
    def __init__(self, status: _Optional[_Union[FederationStatus, _Mapping]] = ...) -> None: ...

class WatchStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WatchStatusResponse(_message.Message):
    __slots__ = ("status",)
    STATUS_FIELD_NUMBER: _ClassVar[int]
    status: FederationStatus
    def __init__(self, status: _Optional[_Union[FederationStatus, _Mapping]] = ...) -> None: ...

class FederationStatus(_message.Message):
    __slots__ = ("federation", "software_version", "phase", "paused", "round", "num_rounds", "explanation", "method", "manifest_digest", "adapter_digest", "global_rank", "assignments", "quorum", "deadline_seconds", "last_round", "forecast", "bytes_sent", "bytes_received", "uptime_seconds", "clients_connected", "clients_known", "base_model", "task", "warnings", "advice", "security", "disk_bytes", "disk_free_bytes", "uploads_open", "best", "whole_adapter", "privacy", "client_versions", "gains", "term", "standbys", "clients_unheard", "outdated_clients", "max_change", "head", "exchanges_statistics", "reports", "sent_by_sites", "training", "learning_rate", "verdict", "changes", "adapter_round", "kept_rounds", "warm_start", "initial_round", "discarded_kept_rounds", "restored_round", "summary", "pace", "participation", "has_finished", "held_rank", "stopped", "preparing")
    class AdviceEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    FEDERATION_FIELD_NUMBER: _ClassVar[int]
    SOFTWARE_VERSION_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    NUM_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_DIGEST_FIELD_NUMBER: _ClassVar[int]
    ADAPTER_DIGEST_FIELD_NUMBER: _ClassVar[int]
    GLOBAL_RANK_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LAST_ROUND_FIELD_NUMBER: _ClassVar[int]
    FORECAST_FIELD_NUMBER: _ClassVar[int]
    BYTES_SENT_FIELD_NUMBER: _ClassVar[int]
    BYTES_RECEIVED_FIELD_NUMBER: _ClassVar[int]
    UPTIME_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_CONNECTED_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_KNOWN_FIELD_NUMBER: _ClassVar[int]
    BASE_MODEL_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    SECURITY_FIELD_NUMBER: _ClassVar[int]
    DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    UPLOADS_OPEN_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    WHOLE_ADAPTER_FIELD_NUMBER: _ClassVar[int]
    PRIVACY_FIELD_NUMBER: _ClassVar[int]
    CLIENT_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    GAINS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STANDBYS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_UNHEARD_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_CLIENTS_FIELD_NUMBER: _ClassVar[int]
    MAX_CHANGE_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    EXCHANGES_STATISTICS_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    SENT_BY_SITES_FIELD_NUMBER: _ClassVar[int]
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    ADAPTER_ROUND_FIELD_NUMBER: _ClassVar[int]
    KEPT_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    WARM_START_FIELD_NUMBER: _ClassVar[int]
    INITIAL_ROUND_FIELD_NUMBER: _ClassVar[int]
    DISCARDED_KEPT_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    RESTORED_ROUND_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    PACE_FIELD_NUMBER: _ClassVar[int]
    PARTICIPATION_FIELD_NUMBER: _ClassVar[int]
    HAS_FINISHED_FIELD_NUMBER: _ClassVar[int]
    HELD_RANK_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    PREPARING_FIELD_NUMBER: _ClassVar[int]
    federation: str
    software_version: str
    phase: Phase
    paused: bool
    round: int
    num_rounds: int
    explanation: str
    method: str
    manifest_digest: str
    adapter_digest: str
    global_rank: int
    assignments: _containers.RepeatedCompositeFieldContainer[AssignmentStatus]
    quorum: int
    deadline_seconds: float
    last_round: RoundSummary
    forecast: CollapseForecast
    bytes_sent: int
    bytes_received: int
    uptime_seconds: float
    clients_connected: int
    clients_known: int
    base_model: str
    task: str
    warnings: _containers.RepeatedScalarFieldContainer[str]
    advice: _containers.ScalarMap[str, str]
    security: str
    disk_bytes: int
    disk_free_bytes: int
    uploads_open: int
    best: BestAdapter
    whole_adapter: bool
    privacy: str
    client_versions: _containers.RepeatedScalarFieldContainer[str]
    gains: GainsSummary
    term: int
    standbys: int
    clients_unheard: int
    outdated_clients: _containers.RepeatedScalarFieldContainer[str]
    max_change: float
    head: str
    exchanges_statistics: bool
    reports: _containers.RepeatedCompositeFieldContainer[MetricsReport]
    sent_by_sites: _containers.RepeatedScalarFieldContainer[str]
    training: TrainingSettings
    learning_rate: float
    verdict: Verdict
    changes: _containers.RepeatedCompositeFieldContainer[TrainingChange]
    adapter_round: int
    kept_rounds: _containers.RepeatedScalarFieldContainer[int]
    warm_start: WarmStart
    initial_round: RoundSummary
    discarded_kept_rounds: _containers.RepeatedScalarFieldContainer[int]
    restored_round: RoundSummary
    summary: Summary
    pace: Pace
    participation: _containers.RepeatedCompositeFieldContainer[Participation]
    has_finished: bool
    held_rank: HeldRank
    stopped: bool
    preparing: _containers.RepeatedCompositeFieldContainer[PreparingSite]
    def __init__(self, federation: _Optional[str] = ..., software_version: _Optional[str] = ..., phase: _Optional[_Union[Phase, str]] = ..., paused: bool = ..., round: _Optional[int] = ..., num_rounds: _Optional[int] = ..., explanation: _Optional[str] = ..., method: _Optional[str] = ..., manifest_digest: _Optional[str] = ..., adapter_digest: _Optional[str] = ..., global_rank: _Optional[int] = ..., assignments: _Optional[_Iterable[_Union[AssignmentStatus, _Mapping]]] = ..., quorum: _Optional[int] = ..., deadline_seconds: _Optional[float] = ..., last_round: _Optional[_Union[RoundSummary, _Mapping]] = ..., forecast: _Optional[_Union[CollapseForecast, _Mapping]] = ..., bytes_sent: _Optional[int] = ..., bytes_received: _Optional[int] = ..., uptime_seconds: _Optional[float] = ..., clients_connected: _Optional[int] = ..., clients_known: _Optional[int] = ..., base_model: _Optional[str] = ..., task: _Optional[str] = ..., warnings: _Optional[_Iterable[str]] = ..., advice: _Optional[_Mapping[str, str]] = ..., security: _Optional[str] = ..., disk_bytes: _Optional[int] = ..., disk_free_bytes: _Optional[int] = ..., uploads_open: _Optional[int] = ..., best: _Optional[_Union[BestAdapter, _Mapping]] = ..., whole_adapter: bool = ..., privacy: _Optional[str] = ..., client_versions: _Optional[_Iterable[str]] = ..., gains: _Optional[_Union[GainsSummary, _Mapping]] = ..., term: _Optional[int] = ..., standbys: _Optional[int] = ..., clients_unheard: _Optional[int] = ..., outdated_clients: _Optional[_Iterable[str]] = ..., max_change: _Optional[float] = ..., head: _Optional[str] = ..., exchanges_statistics: bool = ..., reports: _Optional[_Iterable[_Union[MetricsReport, _Mapping]]] = ..., sent_by_sites: _Optional[_Iterable[str]] = ..., training: _Optional[_Union[TrainingSettings, _Mapping]] = ..., learning_rate: _Optional[float] = ..., verdict: _Optional[_Union[Verdict, _Mapping]] = ..., changes: _Optional[_Iterable[_Union[TrainingChange, _Mapping]]] = ..., adapter_round: _Optional[int] = ..., kept_rounds: _Optional[_Iterable[int]] = ..., warm_start: _Optional[_Union[WarmStart, _Mapping]] = ..., initial_round: _Optional[_Union[RoundSummary, _Mapping]] = ..., discarded_kept_rounds: _Optional[_Iterable[int]] = ..., restored_round: _Optional[_Union[RoundSummary, _Mapping]] = ..., summary: _Optional[_Union[Summary, _Mapping]] = ..., pace: _Optional[_Union[Pace, _Mapping]] = ..., participation: _Optional[_Iterable[_Union[Participation, _Mapping]]] = ..., has_finished: bool = ..., held_rank: _Optional[_Union[HeldRank, _Mapping]] = ..., stopped: bool = ..., preparing: _Optional[_Iterable[_Union[PreparingSite, _Mapping]]] = ...) -> None: ...

class PreparingSite(_message.Message):
    __slots__ = ("name", "seconds")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    name: str
    seconds: float
    def __init__(self, name: _Optional[str] = ..., seconds: _Optional[float] = ...) -> None: ...

class HeldRank(_message.Message):
    __slots__ = ("rank", "client_ids", "sentence")
    RANK_FIELD_NUMBER: _ClassVar[int]
    CLIENT_IDS_FIELD_NUMBER: _ClassVar[int]
    SENTENCE_FIELD_NUMBER: _ClassVar[int]
    rank: int
    client_ids: _containers.RepeatedScalarFieldContainer[str]
    sentence: str
    def __init__(self, rank: _Optional[int] = ..., client_ids: _Optional[_Iterable[str]] = ..., sentence: _Optional[str] = ...) -> None: ...

class Pace(_message.Message):
    __slots__ = ("seconds_left", "after_rounds_seconds", "slowest", "limit_seconds_left")
    SECONDS_LEFT_FIELD_NUMBER: _ClassVar[int]
    AFTER_ROUNDS_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SLOWEST_FIELD_NUMBER: _ClassVar[int]
    LIMIT_SECONDS_LEFT_FIELD_NUMBER: _ClassVar[int]
    seconds_left: float
    after_rounds_seconds: float
    slowest: str
    limit_seconds_left: float
    def __init__(self, seconds_left: _Optional[float] = ..., after_rounds_seconds: _Optional[float] = ..., slowest: _Optional[str] = ..., limit_seconds_left: _Optional[float] = ...) -> None: ...

class Participation(_message.Message):
    __slots__ = ("client_id", "passes", "updates", "partial_updates", "expected_passes")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    PASSES_FIELD_NUMBER: _ClassVar[int]
    UPDATES_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_UPDATES_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_PASSES_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    passes: float
    updates: int
    partial_updates: int
    expected_passes: float
    def __init__(self, client_id: _Optional[str] = ..., passes: _Optional[float] = ..., updates: _Optional[int] = ..., partial_updates: _Optional[int] = ..., expected_passes: _Optional[float] = ...) -> None: ...

class Summary(_message.Message):
    __slots__ = ("quality", "protection", "next_step", "mode", "score", "answer_scores", "site_scores", "new_test_rounds", "waits_for_lost_site", "retention", "knowledge")
    QUALITY_FIELD_NUMBER: _ClassVar[int]
    PROTECTION_FIELD_NUMBER: _ClassVar[int]
    NEXT_STEP_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    SCORE_FIELD_NUMBER: _ClassVar[int]
    ANSWER_SCORES_FIELD_NUMBER: _ClassVar[int]
    SITE_SCORES_FIELD_NUMBER: _ClassVar[int]
    NEW_TEST_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_LOST_SITE_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    KNOWLEDGE_FIELD_NUMBER: _ClassVar[int]
    quality: Answer
    protection: Answer
    next_step: Answer
    mode: str
    score: MainScore
    answer_scores: _containers.RepeatedCompositeFieldContainer[MainScore]
    site_scores: _containers.RepeatedCompositeFieldContainer[MainScore]
    new_test_rounds: _containers.RepeatedScalarFieldContainer[int]
    waits_for_lost_site: bool
    retention: _federation_pb2.Retention
    knowledge: Knowledge
    def __init__(self, quality: _Optional[_Union[Answer, _Mapping]] = ..., protection: _Optional[_Union[Answer, _Mapping]] = ..., next_step: _Optional[_Union[Answer, _Mapping]] = ..., mode: _Optional[str] = ..., score: _Optional[_Union[MainScore, _Mapping]] = ..., answer_scores: _Optional[_Iterable[_Union[MainScore, _Mapping]]] = ..., site_scores: _Optional[_Iterable[_Union[MainScore, _Mapping]]] = ..., new_test_rounds: _Optional[_Iterable[int]] = ..., waits_for_lost_site: bool = ..., retention: _Optional[_Union[_federation_pb2.Retention, _Mapping]] = ..., knowledge: _Optional[_Union[Knowledge, _Mapping]] = ...) -> None: ...

class Knowledge(_message.Message):
    __slots__ = ("round", "num_facts", "num_known", "num_questions", "num_right")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    NUM_FACTS_FIELD_NUMBER: _ClassVar[int]
    NUM_KNOWN_FIELD_NUMBER: _ClassVar[int]
    NUM_QUESTIONS_FIELD_NUMBER: _ClassVar[int]
    NUM_RIGHT_FIELD_NUMBER: _ClassVar[int]
    round: int
    num_facts: int
    num_known: int
    num_questions: int
    num_right: int
    def __init__(self, round: _Optional[int] = ..., num_facts: _Optional[int] = ..., num_known: _Optional[int] = ..., num_questions: _Optional[int] = ..., num_right: _Optional[int] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("headline", "details", "command", "needs_attention", "more")
    HEADLINE_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    NEEDS_ATTENTION_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    headline: str
    details: _containers.RepeatedScalarFieldContainer[str]
    command: str
    needs_attention: bool
    more: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, headline: _Optional[str] = ..., details: _Optional[_Iterable[str]] = ..., command: _Optional[str] = ..., needs_attention: bool = ..., more: _Optional[_Iterable[str]] = ...) -> None: ...

class MainScore(_message.Message):
    __slots__ = ("metric", "round", "estimate", "initial", "chance", "num_sites", "num_examples", "has_too_few", "client_id", "title", "is_percentage", "chance_title", "findings")
    METRIC_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ESTIMATE_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FIELD_NUMBER: _ClassVar[int]
    CHANCE_FIELD_NUMBER: _ClassVar[int]
    NUM_SITES_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    HAS_TOO_FEW_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    TITLE_FIELD_NUMBER: _ClassVar[int]
    IS_PERCENTAGE_FIELD_NUMBER: _ClassVar[int]
    CHANCE_TITLE_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    metric: str
    round: int
    estimate: Estimate
    initial: Estimate
    chance: float
    num_sites: int
    num_examples: int
    has_too_few: bool
    client_id: str
    title: str
    is_percentage: bool
    chance_title: str
    findings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, metric: _Optional[str] = ..., round: _Optional[int] = ..., estimate: _Optional[_Union[Estimate, _Mapping]] = ..., initial: _Optional[_Union[Estimate, _Mapping]] = ..., chance: _Optional[float] = ..., num_sites: _Optional[int] = ..., num_examples: _Optional[int] = ..., has_too_few: bool = ..., client_id: _Optional[str] = ..., title: _Optional[str] = ..., is_percentage: bool = ..., chance_title: _Optional[str] = ..., findings: _Optional[_Iterable[str]] = ...) -> None: ...

class TrainingSettings(_message.Message):
    __slots__ = ("round", "learning_rate", "num_rounds", "final_learning_rate", "decay", "local_steps", "local_epochs", "batch_size", "epoch_parts")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    NUM_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    FINAL_LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    DECAY_FIELD_NUMBER: _ClassVar[int]
    LOCAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    LOCAL_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    BATCH_SIZE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_PARTS_FIELD_NUMBER: _ClassVar[int]
    round: int
    learning_rate: float
    num_rounds: int
    final_learning_rate: float
    decay: str
    local_steps: int
    local_epochs: float
    batch_size: int
    epoch_parts: int
    def __init__(self, round: _Optional[int] = ..., learning_rate: _Optional[float] = ..., num_rounds: _Optional[int] = ..., final_learning_rate: _Optional[float] = ..., decay: _Optional[str] = ..., local_steps: _Optional[int] = ..., local_epochs: _Optional[float] = ..., batch_size: _Optional[int] = ..., epoch_parts: _Optional[int] = ...) -> None: ...

class Verdict(_message.Message):
    __slots__ = ("trend", "sentence", "next_step", "never_evaluated")
    TREND_FIELD_NUMBER: _ClassVar[int]
    SENTENCE_FIELD_NUMBER: _ClassVar[int]
    NEXT_STEP_FIELD_NUMBER: _ClassVar[int]
    NEVER_EVALUATED_FIELD_NUMBER: _ClassVar[int]
    trend: str
    sentence: str
    next_step: str
    never_evaluated: bool
    def __init__(self, trend: _Optional[str] = ..., sentence: _Optional[str] = ..., next_step: _Optional[str] = ..., never_evaluated: bool = ...) -> None: ...

class TrainingChange(_message.Message):
    __slots__ = ("after_round", "sentence", "to_round", "automatic")
    AFTER_ROUND_FIELD_NUMBER: _ClassVar[int]
    SENTENCE_FIELD_NUMBER: _ClassVar[int]
    TO_ROUND_FIELD_NUMBER: _ClassVar[int]
    AUTOMATIC_FIELD_NUMBER: _ClassVar[int]
    after_round: int
    sentence: str
    to_round: int
    automatic: bool
    def __init__(self, after_round: _Optional[int] = ..., sentence: _Optional[str] = ..., to_round: _Optional[int] = ..., automatic: bool = ...) -> None: ...

class WarmStart(_message.Message):
    __slots__ = ("digest", "lora_rank", "energy_lost", "sentence")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    ENERGY_LOST_FIELD_NUMBER: _ClassVar[int]
    SENTENCE_FIELD_NUMBER: _ClassVar[int]
    digest: str
    lora_rank: int
    energy_lost: float
    sentence: str
    def __init__(self, digest: _Optional[str] = ..., lora_rank: _Optional[int] = ..., energy_lost: _Optional[float] = ..., sentence: _Optional[str] = ...) -> None: ...

class MetricsReport(_message.Message):
    __slots__ = ("round", "central", "sites", "reporting_sites", "omissions", "num_examples", "metrics", "baseline", "classes", "confusion", "majority_class", "positive_class", "of_entities", "is_reduced")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Estimate
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Estimate, _Mapping]] = ...) -> None: ...
    class BaselineEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    ROUND_FIELD_NUMBER: _ClassVar[int]
    CENTRAL_FIELD_NUMBER: _ClassVar[int]
    SITES_FIELD_NUMBER: _ClassVar[int]
    REPORTING_SITES_FIELD_NUMBER: _ClassVar[int]
    OMISSIONS_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    BASELINE_FIELD_NUMBER: _ClassVar[int]
    CLASSES_FIELD_NUMBER: _ClassVar[int]
    CONFUSION_FIELD_NUMBER: _ClassVar[int]
    MAJORITY_CLASS_FIELD_NUMBER: _ClassVar[int]
    POSITIVE_CLASS_FIELD_NUMBER: _ClassVar[int]
    OF_ENTITIES_FIELD_NUMBER: _ClassVar[int]
    IS_REDUCED_FIELD_NUMBER: _ClassVar[int]
    round: int
    central: bool
    sites: int
    reporting_sites: int
    omissions: _containers.RepeatedCompositeFieldContainer[Omission]
    num_examples: int
    metrics: _containers.MessageMap[str, Estimate]
    baseline: _containers.ScalarMap[str, float]
    classes: _containers.RepeatedCompositeFieldContainer[ClassMetrics]
    confusion: _containers.RepeatedCompositeFieldContainer[ConfusionCell]
    majority_class: int
    positive_class: int
    of_entities: bool
    is_reduced: bool
    def __init__(self, round: _Optional[int] = ..., central: bool = ..., sites: _Optional[int] = ..., reporting_sites: _Optional[int] = ..., omissions: _Optional[_Iterable[_Union[Omission, _Mapping]]] = ..., num_examples: _Optional[int] = ..., metrics: _Optional[_Mapping[str, Estimate]] = ..., baseline: _Optional[_Mapping[str, float]] = ..., classes: _Optional[_Iterable[_Union[ClassMetrics, _Mapping]]] = ..., confusion: _Optional[_Iterable[_Union[ConfusionCell, _Mapping]]] = ..., majority_class: _Optional[int] = ..., positive_class: _Optional[int] = ..., of_entities: bool = ..., is_reduced: bool = ...) -> None: ...

class Omission(_message.Message):
    __slots__ = ("sites", "names", "reason")
    SITES_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    sites: int
    names: str
    reason: str
    def __init__(self, sites: _Optional[int] = ..., names: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class Estimate(_message.Message):
    __slots__ = ("value", "low", "high")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LOW_FIELD_NUMBER: _ClassVar[int]
    HIGH_FIELD_NUMBER: _ClassVar[int]
    value: float
    low: float
    high: float
    def __init__(self, value: _Optional[float] = ..., low: _Optional[float] = ..., high: _Optional[float] = ...) -> None: ...

class ClassMetrics(_message.Message):
    __slots__ = ("name", "support", "predicted", "metrics", "roc", "pr")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Estimate
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Estimate, _Mapping]] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    SUPPORT_FIELD_NUMBER: _ClassVar[int]
    PREDICTED_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    ROC_FIELD_NUMBER: _ClassVar[int]
    PR_FIELD_NUMBER: _ClassVar[int]
    name: str
    support: int
    predicted: int
    metrics: _containers.MessageMap[str, Estimate]
    roc: _containers.RepeatedCompositeFieldContainer[CurvePoint]
    pr: _containers.RepeatedCompositeFieldContainer[CurvePoint]
    def __init__(self, name: _Optional[str] = ..., support: _Optional[int] = ..., predicted: _Optional[int] = ..., metrics: _Optional[_Mapping[str, Estimate]] = ..., roc: _Optional[_Iterable[_Union[CurvePoint, _Mapping]]] = ..., pr: _Optional[_Iterable[_Union[CurvePoint, _Mapping]]] = ...) -> None: ...

class CurvePoint(_message.Message):
    __slots__ = ("x", "y")
    X_FIELD_NUMBER: _ClassVar[int]
    Y_FIELD_NUMBER: _ClassVar[int]
    x: float
    y: float
    def __init__(self, x: _Optional[float] = ..., y: _Optional[float] = ...) -> None: ...

class ConfusionCell(_message.Message):
    __slots__ = ("actual", "predicted", "count")
    ACTUAL_FIELD_NUMBER: _ClassVar[int]
    PREDICTED_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    actual: int
    predicted: int
    count: int
    def __init__(self, actual: _Optional[int] = ..., predicted: _Optional[int] = ..., count: _Optional[int] = ...) -> None: ...

class GetDataReportRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetDataReportResponse(_message.Message):
    __slots__ = ("report",)
    REPORT_FIELD_NUMBER: _ClassVar[int]
    report: DataReport
    def __init__(self, report: _Optional[_Union[DataReport, _Mapping]] = ...) -> None: ...

class DataReport(_message.Message):
    __slots__ = ("classes", "of_entities", "length_edges", "sites", "num_sites", "num_examples", "total", "findings")
    CLASSES_FIELD_NUMBER: _ClassVar[int]
    OF_ENTITIES_FIELD_NUMBER: _ClassVar[int]
    LENGTH_EDGES_FIELD_NUMBER: _ClassVar[int]
    SITES_FIELD_NUMBER: _ClassVar[int]
    NUM_SITES_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    classes: _containers.RepeatedScalarFieldContainer[str]
    of_entities: bool
    length_edges: _containers.RepeatedScalarFieldContainer[int]
    sites: _containers.RepeatedCompositeFieldContainer[SiteData]
    num_sites: int
    num_examples: int
    total: _federation_pb2.DataSummary
    findings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, classes: _Optional[_Iterable[str]] = ..., of_entities: bool = ..., length_edges: _Optional[_Iterable[int]] = ..., sites: _Optional[_Iterable[_Union[SiteData, _Mapping]]] = ..., num_sites: _Optional[int] = ..., num_examples: _Optional[int] = ..., total: _Optional[_Union[_federation_pb2.DataSummary, _Mapping]] = ..., findings: _Optional[_Iterable[str]] = ...) -> None: ...

class SiteData(_message.Message):
    __slots__ = ("client_id", "evaluates_only", "num_examples", "num_test_examples", "summary")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    EVALUATES_ONLY_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    NUM_TEST_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    evaluates_only: bool
    num_examples: int
    num_test_examples: int
    summary: _federation_pb2.DataSummary
    def __init__(self, client_id: _Optional[str] = ..., evaluates_only: bool = ..., num_examples: _Optional[int] = ..., num_test_examples: _Optional[int] = ..., summary: _Optional[_Union[_federation_pb2.DataSummary, _Mapping]] = ...) -> None: ...

class BestAdapter(_message.Message):
    __slots__ = ("round", "digest", "metric", "value", "source", "evaluations_since", "patience", "num_examples")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    METRIC_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    EVALUATIONS_SINCE_FIELD_NUMBER: _ClassVar[int]
    PATIENCE_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    round: int
    digest: str
    metric: str
    value: float
    source: str
    evaluations_since: int
    patience: int
    num_examples: int
    def __init__(self, round: _Optional[int] = ..., digest: _Optional[str] = ..., metric: _Optional[str] = ..., value: _Optional[float] = ..., source: _Optional[str] = ..., evaluations_since: _Optional[int] = ..., patience: _Optional[int] = ..., num_examples: _Optional[int] = ...) -> None: ...

class AssignmentStatus(_message.Message):
    __slots__ = ("client_id", "lora_rank", "state", "activity", "step", "total_steps", "train_loss", "silent_seconds", "late", "failures", "last_failure", "waiting_seconds", "is_advancing")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    TRAIN_LOSS_FIELD_NUMBER: _ClassVar[int]
    SILENT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    LAST_FAILURE_FIELD_NUMBER: _ClassVar[int]
    WAITING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    IS_ADVANCING_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    lora_rank: int
    state: AssignmentState
    activity: str
    step: int
    total_steps: int
    train_loss: float
    silent_seconds: float
    late: bool
    failures: int
    last_failure: str
    waiting_seconds: float
    is_advancing: bool
    def __init__(self, client_id: _Optional[str] = ..., lora_rank: _Optional[int] = ..., state: _Optional[_Union[AssignmentState, str]] = ..., activity: _Optional[str] = ..., step: _Optional[int] = ..., total_steps: _Optional[int] = ..., train_loss: _Optional[float] = ..., silent_seconds: _Optional[float] = ..., late: bool = ..., failures: _Optional[int] = ..., last_failure: _Optional[str] = ..., waiting_seconds: _Optional[float] = ..., is_advancing: bool = ...) -> None: ...

class CollapseForecast(_message.Message):
    __slots__ = ("smallest_rank", "largest_rank", "factor", "half_life_rounds", "sentence")
    SMALLEST_RANK_FIELD_NUMBER: _ClassVar[int]
    LARGEST_RANK_FIELD_NUMBER: _ClassVar[int]
    FACTOR_FIELD_NUMBER: _ClassVar[int]
    HALF_LIFE_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    SENTENCE_FIELD_NUMBER: _ClassVar[int]
    smallest_rank: int
    largest_rank: int
    factor: float
    half_life_rounds: float
    sentence: str
    def __init__(self, smallest_rank: _Optional[int] = ..., largest_rank: _Optional[int] = ..., factor: _Optional[float] = ..., half_life_rounds: _Optional[float] = ..., sentence: _Optional[str] = ...) -> None: ...

class RoundSummary(_message.Message):
    __slots__ = ("round", "attempts", "adapter_digest", "partitions", "rho", "effective_rank", "rank_99", "energy", "energy_lost", "contributions", "evaluations", "accuracy", "eval_loss", "bytes_sent", "bytes_received", "training_seconds", "aggregation_seconds", "evaluation_seconds", "learning_rate", "train_loss", "rank_levels", "federated_metrics", "central_metrics", "certificate", "furthest", "discarded", "clipped_share", "phases")
    class FederatedMetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class CentralMetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    ADAPTER_DIGEST_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RHO_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_RANK_FIELD_NUMBER: _ClassVar[int]
    RANK_99_FIELD_NUMBER: _ClassVar[int]
    ENERGY_FIELD_NUMBER: _ClassVar[int]
    ENERGY_LOST_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTIONS_FIELD_NUMBER: _ClassVar[int]
    EVALUATIONS_FIELD_NUMBER: _ClassVar[int]
    ACCURACY_FIELD_NUMBER: _ClassVar[int]
    EVAL_LOSS_FIELD_NUMBER: _ClassVar[int]
    BYTES_SENT_FIELD_NUMBER: _ClassVar[int]
    BYTES_RECEIVED_FIELD_NUMBER: _ClassVar[int]
    TRAINING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    AGGREGATION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    EVALUATION_SECONDS_FIELD_NUMBER: _ClassVar[int]
    LEARNING_RATE_FIELD_NUMBER: _ClassVar[int]
    TRAIN_LOSS_FIELD_NUMBER: _ClassVar[int]
    RANK_LEVELS_FIELD_NUMBER: _ClassVar[int]
    FEDERATED_METRICS_FIELD_NUMBER: _ClassVar[int]
    CENTRAL_METRICS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    FURTHEST_FIELD_NUMBER: _ClassVar[int]
    DISCARDED_FIELD_NUMBER: _ClassVar[int]
    CLIPPED_SHARE_FIELD_NUMBER: _ClassVar[int]
    PHASES_FIELD_NUMBER: _ClassVar[int]
    round: int
    attempts: int
    adapter_digest: str
    partitions: _containers.RepeatedCompositeFieldContainer[RankPartition]
    rho: float
    effective_rank: float
    rank_99: int
    energy: float
    energy_lost: float
    contributions: _containers.RepeatedCompositeFieldContainer[Contribution]
    evaluations: _containers.RepeatedCompositeFieldContainer[EvaluationSummary]
    accuracy: float
    eval_loss: float
    bytes_sent: int
    bytes_received: int
    training_seconds: float
    aggregation_seconds: float
    evaluation_seconds: float
    learning_rate: float
    train_loss: float
    rank_levels: _containers.RepeatedCompositeFieldContainer[RankLevelSummary]
    federated_metrics: _containers.ScalarMap[str, float]
    central_metrics: _containers.ScalarMap[str, float]
    certificate: AggregationCertificate
    furthest: float
    discarded: bool
    clipped_share: float
    phases: _containers.RepeatedCompositeFieldContainer[RoundPhase]
    def __init__(self, round: _Optional[int] = ..., attempts: _Optional[int] = ..., adapter_digest: _Optional[str] = ..., partitions: _Optional[_Iterable[_Union[RankPartition, _Mapping]]] = ..., rho: _Optional[float] = ..., effective_rank: _Optional[float] = ..., rank_99: _Optional[int] = ..., energy: _Optional[float] = ..., energy_lost: _Optional[float] = ..., contributions: _Optional[_Iterable[_Union[Contribution, _Mapping]]] = ..., evaluations: _Optional[_Iterable[_Union[EvaluationSummary, _Mapping]]] = ..., accuracy: _Optional[float] = ..., eval_loss: _Optional[float] = ..., bytes_sent: _Optional[int] = ..., bytes_received: _Optional[int] = ..., training_seconds: _Optional[float] = ..., aggregation_seconds: _Optional[float] = ..., evaluation_seconds: _Optional[float] = ..., learning_rate: _Optional[float] = ..., train_loss: _Optional[float] = ..., rank_levels: _Optional[_Iterable[_Union[RankLevelSummary, _Mapping]]] = ..., federated_metrics: _Optional[_Mapping[str, float]] = ..., central_metrics: _Optional[_Mapping[str, float]] = ..., certificate: _Optional[_Union[AggregationCertificate, _Mapping]] = ..., furthest: _Optional[float] = ..., discarded: bool = ..., clipped_share: _Optional[float] = ..., phases: _Optional[_Iterable[_Union[RoundPhase, _Mapping]]] = ...) -> None: ...

class RoundPhase(_message.Message):
    __slots__ = ("name", "seconds")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    name: str
    seconds: float
    def __init__(self, name: _Optional[str] = ..., seconds: _Optional[float] = ...) -> None: ...

class AggregationCertificate(_message.Message):
    __slots__ = ("half_passes", "residual", "captured", "exact", "iterated", "dense")
    HALF_PASSES_FIELD_NUMBER: _ClassVar[int]
    RESIDUAL_FIELD_NUMBER: _ClassVar[int]
    CAPTURED_FIELD_NUMBER: _ClassVar[int]
    EXACT_FIELD_NUMBER: _ClassVar[int]
    ITERATED_FIELD_NUMBER: _ClassVar[int]
    DENSE_FIELD_NUMBER: _ClassVar[int]
    half_passes: int
    residual: float
    captured: float
    exact: int
    iterated: int
    dense: int
    def __init__(self, half_passes: _Optional[int] = ..., residual: _Optional[float] = ..., captured: _Optional[float] = ..., exact: _Optional[int] = ..., iterated: _Optional[int] = ..., dense: _Optional[int] = ...) -> None: ...

class RankPartition(_message.Message):
    __slots__ = ("low", "high", "energy_share", "contributors", "effective_contributors", "rounds_uncovered", "owners")
    LOW_FIELD_NUMBER: _ClassVar[int]
    HIGH_FIELD_NUMBER: _ClassVar[int]
    ENERGY_SHARE_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTORS_FIELD_NUMBER: _ClassVar[int]
    EFFECTIVE_CONTRIBUTORS_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_UNCOVERED_FIELD_NUMBER: _ClassVar[int]
    OWNERS_FIELD_NUMBER: _ClassVar[int]
    low: int
    high: int
    energy_share: float
    contributors: int
    effective_contributors: float
    rounds_uncovered: int
    owners: int
    def __init__(self, low: _Optional[int] = ..., high: _Optional[int] = ..., energy_share: _Optional[float] = ..., contributors: _Optional[int] = ..., effective_contributors: _Optional[float] = ..., rounds_uncovered: _Optional[int] = ..., owners: _Optional[int] = ...) -> None: ...

class Contribution(_message.Message):
    __slots__ = ("client_id", "lora_rank", "num_examples", "digest", "size_bytes", "train_loss", "training_seconds", "clipped", "clipped_part", "steps", "planned_steps", "site_examples")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TRAIN_LOSS_FIELD_NUMBER: _ClassVar[int]
    TRAINING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CLIPPED_FIELD_NUMBER: _ClassVar[int]
    CLIPPED_PART_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    PLANNED_STEPS_FIELD_NUMBER: _ClassVar[int]
    SITE_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    lora_rank: int
    num_examples: int
    digest: str
    size_bytes: int
    train_loss: float
    training_seconds: float
    clipped: float
    clipped_part: str
    steps: int
    planned_steps: int
    site_examples: int
    def __init__(self, client_id: _Optional[str] = ..., lora_rank: _Optional[int] = ..., num_examples: _Optional[int] = ..., digest: _Optional[str] = ..., size_bytes: _Optional[int] = ..., train_loss: _Optional[float] = ..., training_seconds: _Optional[float] = ..., clipped: _Optional[float] = ..., clipped_part: _Optional[str] = ..., steps: _Optional[int] = ..., planned_steps: _Optional[int] = ..., site_examples: _Optional[int] = ...) -> None: ...

class RankLevelSummary(_message.Message):
    __slots__ = ("lora_rank", "clients", "num_examples", "metrics")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    lora_rank: int
    clients: int
    num_examples: int
    metrics: _containers.ScalarMap[str, float]
    def __init__(self, lora_rank: _Optional[int] = ..., clients: _Optional[int] = ..., num_examples: _Optional[int] = ..., metrics: _Optional[_Mapping[str, float]] = ...) -> None: ...

class EvaluationSummary(_message.Message):
    __slots__ = ("client_id", "lora_rank", "num_examples", "metrics", "central", "counts_status")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    CENTRAL_FIELD_NUMBER: _ClassVar[int]
    COUNTS_STATUS_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    lora_rank: int
    num_examples: int
    metrics: _containers.ScalarMap[str, float]
    central: bool
    counts_status: str
    def __init__(self, client_id: _Optional[str] = ..., lora_rank: _Optional[int] = ..., num_examples: _Optional[int] = ..., metrics: _Optional[_Mapping[str, float]] = ..., central: bool = ..., counts_status: _Optional[str] = ...) -> None: ...

class ListRoundsRequest(_message.Message):
    __slots__ = ("page_size", "after_round")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    AFTER_ROUND_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    after_round: int
    def __init__(self, page_size: _Optional[int] = ..., after_round: _Optional[int] = ...) -> None: ...

class ListRoundsResponse(_message.Message):
    __slots__ = ("rounds", "more", "initial_round")
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    INITIAL_ROUND_FIELD_NUMBER: _ClassVar[int]
    rounds: _containers.RepeatedCompositeFieldContainer[RoundSummary]
    more: bool
    initial_round: RoundSummary
    def __init__(self, rounds: _Optional[_Iterable[_Union[RoundSummary, _Mapping]]] = ..., more: bool = ..., initial_round: _Optional[_Union[RoundSummary, _Mapping]] = ...) -> None: ...

class ListClientsRequest(_message.Message):
    __slots__ = ("page_size", "after_client_id")
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    AFTER_CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    page_size: int
    after_client_id: str
    def __init__(self, page_size: _Optional[int] = ..., after_client_id: _Optional[str] = ...) -> None: ...

class ListClientsResponse(_message.Message):
    __slots__ = ("clients", "more")
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    clients: _containers.RepeatedCompositeFieldContainer[ClientSummary]
    more: bool
    def __init__(self, clients: _Optional[_Iterable[_Union[ClientSummary, _Mapping]]] = ..., more: bool = ...) -> None: ...

class ClientSummary(_message.Message):
    __slots__ = ("client_id", "max_rank", "lora_rank", "device", "memory_bytes", "num_examples", "membership", "silent_seconds", "rounds_contributed", "software_version", "last_failure", "slice_bytes", "organisation", "rank_reason", "evaluates_only", "quantization", "examples_per_second", "micro_batch", "remainder_bytes", "claimed_epsilon", "claimed_delta", "claimed_unit", "gain", "unheard", "trained_rank")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    MAX_RANK_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_FIELD_NUMBER: _ClassVar[int]
    SILENT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_CONTRIBUTED_FIELD_NUMBER: _ClassVar[int]
    SOFTWARE_VERSION_FIELD_NUMBER: _ClassVar[int]
    LAST_FAILURE_FIELD_NUMBER: _ClassVar[int]
    SLICE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ORGANISATION_FIELD_NUMBER: _ClassVar[int]
    RANK_REASON_FIELD_NUMBER: _ClassVar[int]
    EVALUATES_ONLY_FIELD_NUMBER: _ClassVar[int]
    QUANTIZATION_FIELD_NUMBER: _ClassVar[int]
    EXAMPLES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    MICRO_BATCH_FIELD_NUMBER: _ClassVar[int]
    REMAINDER_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLAIMED_EPSILON_FIELD_NUMBER: _ClassVar[int]
    CLAIMED_DELTA_FIELD_NUMBER: _ClassVar[int]
    CLAIMED_UNIT_FIELD_NUMBER: _ClassVar[int]
    GAIN_FIELD_NUMBER: _ClassVar[int]
    UNHEARD_FIELD_NUMBER: _ClassVar[int]
    TRAINED_RANK_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    max_rank: int
    lora_rank: int
    device: str
    memory_bytes: int
    num_examples: int
    membership: str
    silent_seconds: float
    rounds_contributed: int
    software_version: str
    last_failure: str
    slice_bytes: int
    organisation: str
    rank_reason: str
    evaluates_only: bool
    quantization: str
    examples_per_second: float
    micro_batch: int
    remainder_bytes: int
    claimed_epsilon: float
    claimed_delta: float
    claimed_unit: str
    gain: Gain
    unheard: bool
    trained_rank: int
    def __init__(self, client_id: _Optional[str] = ..., max_rank: _Optional[int] = ..., lora_rank: _Optional[int] = ..., device: _Optional[str] = ..., memory_bytes: _Optional[int] = ..., num_examples: _Optional[int] = ..., membership: _Optional[str] = ..., silent_seconds: _Optional[float] = ..., rounds_contributed: _Optional[int] = ..., software_version: _Optional[str] = ..., last_failure: _Optional[str] = ..., slice_bytes: _Optional[int] = ..., organisation: _Optional[str] = ..., rank_reason: _Optional[str] = ..., evaluates_only: bool = ..., quantization: _Optional[str] = ..., examples_per_second: _Optional[float] = ..., micro_batch: _Optional[int] = ..., remainder_bytes: _Optional[int] = ..., claimed_epsilon: _Optional[float] = ..., claimed_delta: _Optional[float] = ..., claimed_unit: _Optional[str] = ..., gain: _Optional[_Union[Gain, _Mapping]] = ..., unheard: bool = ..., trained_rank: _Optional[int] = ...) -> None: ...

class Gain(_message.Message):
    __slots__ = ("alone", "together", "home", "give_or_take", "kept", "metric_name", "further")
    class FurtherEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    ALONE_FIELD_NUMBER: _ClassVar[int]
    TOGETHER_FIELD_NUMBER: _ClassVar[int]
    HOME_FIELD_NUMBER: _ClassVar[int]
    GIVE_OR_TAKE_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    METRIC_NAME_FIELD_NUMBER: _ClassVar[int]
    FURTHER_FIELD_NUMBER: _ClassVar[int]
    alone: float
    together: float
    home: float
    give_or_take: float
    kept: str
    metric_name: str
    further: _containers.ScalarMap[str, float]
    def __init__(self, alone: _Optional[float] = ..., together: _Optional[float] = ..., home: _Optional[float] = ..., give_or_take: _Optional[float] = ..., kept: _Optional[str] = ..., metric_name: _Optional[str] = ..., further: _Optional[_Mapping[str, float]] = ...) -> None: ...

class GainsSummary(_message.Message):
    __slots__ = ("sites", "better", "worse", "mean", "metric_name", "mean_sites", "personalized_sites", "global_mean", "site_gains")
    SITES_FIELD_NUMBER: _ClassVar[int]
    BETTER_FIELD_NUMBER: _ClassVar[int]
    WORSE_FIELD_NUMBER: _ClassVar[int]
    MEAN_FIELD_NUMBER: _ClassVar[int]
    METRIC_NAME_FIELD_NUMBER: _ClassVar[int]
    MEAN_SITES_FIELD_NUMBER: _ClassVar[int]
    PERSONALIZED_SITES_FIELD_NUMBER: _ClassVar[int]
    GLOBAL_MEAN_FIELD_NUMBER: _ClassVar[int]
    SITE_GAINS_FIELD_NUMBER: _ClassVar[int]
    sites: int
    better: int
    worse: int
    mean: float
    metric_name: str
    mean_sites: int
    personalized_sites: int
    global_mean: float
    site_gains: _containers.RepeatedCompositeFieldContainer[SiteGain]
    def __init__(self, sites: _Optional[int] = ..., better: _Optional[int] = ..., worse: _Optional[int] = ..., mean: _Optional[float] = ..., metric_name: _Optional[str] = ..., mean_sites: _Optional[int] = ..., personalized_sites: _Optional[int] = ..., global_mean: _Optional[float] = ..., site_gains: _Optional[_Iterable[_Union[SiteGain, _Mapping]]] = ...) -> None: ...

class SiteGain(_message.Message):
    __slots__ = ("client_id", "gain", "has_lower_loss")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    GAIN_FIELD_NUMBER: _ClassVar[int]
    HAS_LOWER_LOSS_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    gain: Gain
    has_lower_loss: bool
    def __init__(self, client_id: _Optional[str] = ..., gain: _Optional[_Union[Gain, _Mapping]] = ..., has_lower_loss: bool = ...) -> None: ...

class FetchAdapterRequest(_message.Message):
    __slots__ = ("lora_rank", "digest", "offset", "best", "round", "initial", "header_only", "starts_export")
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FIELD_NUMBER: _ClassVar[int]
    HEADER_ONLY_FIELD_NUMBER: _ClassVar[int]
    STARTS_EXPORT_FIELD_NUMBER: _ClassVar[int]
    lora_rank: int
    digest: str
    offset: int
    best: bool
    round: int
    initial: bool
    header_only: bool
    starts_export: bool
    def __init__(self, lora_rank: _Optional[int] = ..., digest: _Optional[str] = ..., offset: _Optional[int] = ..., best: bool = ..., round: _Optional[int] = ..., initial: bool = ..., header_only: bool = ..., starts_export: bool = ...) -> None: ...

class FetchAdapterResponse(_message.Message):
    __slots__ = ("header", "data")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    header: AdapterHeader
    data: bytes
    def __init__(self, header: _Optional[_Union[AdapterHeader, _Mapping]] = ..., data: _Optional[bytes] = ...) -> None: ...

class AdapterHeader(_message.Message):
    __slots__ = ("digest", "size_bytes", "lora_rank", "scaling", "round", "base_model", "base_model_digest", "task", "modules", "modules_to_save", "labels", "preprocessing", "preprocessing_differs", "protection", "chat_template", "skipped_rounds", "temperature", "privacy", "float32_bytes")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    SCALING_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    BASE_MODEL_FIELD_NUMBER: _ClassVar[int]
    BASE_MODEL_DIGEST_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    MODULES_FIELD_NUMBER: _ClassVar[int]
    MODULES_TO_SAVE_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    PREPROCESSING_FIELD_NUMBER: _ClassVar[int]
    PREPROCESSING_DIFFERS_FIELD_NUMBER: _ClassVar[int]
    PROTECTION_FIELD_NUMBER: _ClassVar[int]
    CHAT_TEMPLATE_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    TEMPERATURE_FIELD_NUMBER: _ClassVar[int]
    PRIVACY_FIELD_NUMBER: _ClassVar[int]
    FLOAT32_BYTES_FIELD_NUMBER: _ClassVar[int]
    digest: str
    size_bytes: int
    lora_rank: int
    scaling: float
    round: int
    base_model: str
    base_model_digest: str
    task: str
    modules: _containers.RepeatedScalarFieldContainer[str]
    modules_to_save: _containers.RepeatedScalarFieldContainer[str]
    labels: _containers.RepeatedScalarFieldContainer[str]
    preprocessing: _federation_pb2.Preprocessing
    preprocessing_differs: _containers.RepeatedScalarFieldContainer[str]
    protection: _federation_pb2.Protection
    chat_template: str
    skipped_rounds: _containers.RepeatedScalarFieldContainer[int]
    temperature: float
    privacy: PrivacyRecord
    float32_bytes: int
    def __init__(self, digest: _Optional[str] = ..., size_bytes: _Optional[int] = ..., lora_rank: _Optional[int] = ..., scaling: _Optional[float] = ..., round: _Optional[int] = ..., base_model: _Optional[str] = ..., base_model_digest: _Optional[str] = ..., task: _Optional[str] = ..., modules: _Optional[_Iterable[str]] = ..., modules_to_save: _Optional[_Iterable[str]] = ..., labels: _Optional[_Iterable[str]] = ..., preprocessing: _Optional[_Union[_federation_pb2.Preprocessing, _Mapping]] = ..., preprocessing_differs: _Optional[_Iterable[str]] = ..., protection: _Optional[_Union[_federation_pb2.Protection, _Mapping]] = ..., chat_template: _Optional[str] = ..., skipped_rounds: _Optional[_Iterable[int]] = ..., temperature: _Optional[float] = ..., privacy: _Optional[_Union[PrivacyRecord, _Mapping]] = ..., float32_bytes: _Optional[int] = ...) -> None: ...

class PrivacyRecord(_message.Message):
    __slots__ = ("sites", "leakage", "initial_findings")
    SITES_FIELD_NUMBER: _ClassVar[int]
    LEAKAGE_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FINDINGS_FIELD_NUMBER: _ClassVar[int]
    sites: _containers.RepeatedCompositeFieldContainer[SiteRecord]
    leakage: _containers.RepeatedScalarFieldContainer[float]
    initial_findings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, sites: _Optional[_Iterable[_Union[SiteRecord, _Mapping]]] = ..., leakage: _Optional[_Iterable[float]] = ..., initial_findings: _Optional[_Iterable[str]] = ...) -> None: ...

class SiteRecord(_message.Message):
    __slots__ = ("client_id", "updates", "is_in_head", "has_withdrawn", "is_tested", "epsilon", "delta", "unit", "shares_noise", "group_by", "is_in_bases", "passes", "partial_updates", "clearance")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    UPDATES_FIELD_NUMBER: _ClassVar[int]
    IS_IN_HEAD_FIELD_NUMBER: _ClassVar[int]
    HAS_WITHDRAWN_FIELD_NUMBER: _ClassVar[int]
    IS_TESTED_FIELD_NUMBER: _ClassVar[int]
    EPSILON_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    UNIT_FIELD_NUMBER: _ClassVar[int]
    SHARES_NOISE_FIELD_NUMBER: _ClassVar[int]
    GROUP_BY_FIELD_NUMBER: _ClassVar[int]
    IS_IN_BASES_FIELD_NUMBER: _ClassVar[int]
    PASSES_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_UPDATES_FIELD_NUMBER: _ClassVar[int]
    CLEARANCE_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    updates: int
    is_in_head: bool
    has_withdrawn: bool
    is_tested: bool
    epsilon: float
    delta: float
    unit: str
    shares_noise: bool
    group_by: str
    is_in_bases: bool
    passes: float
    partial_updates: int
    clearance: str
    def __init__(self, client_id: _Optional[str] = ..., updates: _Optional[int] = ..., is_in_head: bool = ..., has_withdrawn: bool = ..., is_tested: bool = ..., epsilon: _Optional[float] = ..., delta: _Optional[float] = ..., unit: _Optional[str] = ..., shares_noise: bool = ..., group_by: _Optional[str] = ..., is_in_bases: bool = ..., passes: _Optional[float] = ..., partial_updates: _Optional[int] = ..., clearance: _Optional[str] = ...) -> None: ...
