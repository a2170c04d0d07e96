from raflora.v1 import status_pb2 as _status_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PauseRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PauseResponse(_message.Message):
    __slots__ = ("explanation",)
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    def __init__(self, explanation: _Optional[str] = ...) -> None: ...

class ResumeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ResumeResponse(_message.Message):
    __slots__ = ("explanation",)
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    def __init__(self, explanation: _Optional[str] = ...) -> None: ...

class StopRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StopResponse(_message.Message):
    __slots__ = ("explanation", "last_round", "has_finished")
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    LAST_ROUND_FIELD_NUMBER: _ClassVar[int]
    HAS_FINISHED_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    last_round: int
    has_finished: bool
    def __init__(self, explanation: _Optional[str] = ..., last_round: _Optional[int] = ..., has_finished: bool = ...) -> None: ...

class CloseRoundRequest(_message.Message):
    __slots__ = ("round",)
    ROUND_FIELD_NUMBER: _ClassVar[int]
    round: int
    def __init__(self, round: _Optional[int] = ...) -> None: ...

class CloseRoundResponse(_message.Message):
    __slots__ = ("explanation",)
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    def __init__(self, explanation: _Optional[str] = ...) -> None: ...

class AbortRoundRequest(_message.Message):
    __slots__ = ("round",)
    ROUND_FIELD_NUMBER: _ClassVar[int]
    round: int
    def __init__(self, round: _Optional[int] = ...) -> None: ...

class AbortRoundResponse(_message.Message):
    __slots__ = ("explanation",)
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    def __init__(self, explanation: _Optional[str] = ...) -> None: ...

class EvictClientRequest(_message.Message):
    __slots__ = ("client_id", "reason")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    reason: str
    def __init__(self, client_id: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class EvictClientResponse(_message.Message):
    __slots__ = ("explanation",)
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    def __init__(self, explanation: _Optional[str] = ...) -> None: ...

class SetClientRankRequest(_message.Message):
    __slots__ = ("client_id", "lora_rank")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    LORA_RANK_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    lora_rank: int
    def __init__(self, client_id: _Optional[str] = ..., lora_rank: _Optional[int] = ...) -> None: ...

class SetClientRankResponse(_message.Message):
    __slots__ = ("explanation",)
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    def __init__(self, explanation: _Optional[str] = ...) -> None: ...

class SetTrainingRequest(_message.Message):
    __slots__ = ("settings",)
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    settings: _containers.ScalarMap[str, str]
    def __init__(self, settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class SetTrainingResponse(_message.Message):
    __slots__ = ("explanation", "change", "training", "warning")
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    change: _status_pb2.TrainingChange
    training: _status_pb2.TrainingSettings
    warning: str
    def __init__(self, explanation: _Optional[str] = ..., change: _Optional[_Union[_status_pb2.TrainingChange, _Mapping]] = ..., training: _Optional[_Union[_status_pb2.TrainingSettings, _Mapping]] = ..., warning: _Optional[str] = ...) -> None: ...

class RollBackRequest(_message.Message):
    __slots__ = ("round",)
    ROUND_FIELD_NUMBER: _ClassVar[int]
    round: int
    def __init__(self, round: _Optional[int] = ...) -> None: ...

class RollBackResponse(_message.Message):
    __slots__ = ("explanation", "change", "training")
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    TRAINING_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    change: _status_pb2.TrainingChange
    training: _status_pb2.TrainingSettings
    def __init__(self, explanation: _Optional[str] = ..., change: _Optional[_Union[_status_pb2.TrainingChange, _Mapping]] = ..., training: _Optional[_Union[_status_pb2.TrainingSettings, _Mapping]] = ...) -> None: ...

class RemoveSiteRequest(_message.Message):
    __slots__ = ("site", "preview", "retrain")
    SITE_FIELD_NUMBER: _ClassVar[int]
    PREVIEW_FIELD_NUMBER: _ClassVar[int]
    RETRAIN_FIELD_NUMBER: _ClassVar[int]
    site: str
    preview: bool
    retrain: bool
    def __init__(self, site: _Optional[str] = ..., preview: bool = ..., retrain: bool = ...) -> None: ...

class RemoveSiteResponse(_message.Message):
    __slots__ = ("site", "clients", "had_identity", "dropped_round", "retraining")
    SITE_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    HAD_IDENTITY_FIELD_NUMBER: _ClassVar[int]
    DROPPED_ROUND_FIELD_NUMBER: _ClassVar[int]
    RETRAINING_FIELD_NUMBER: _ClassVar[int]
    site: str
    clients: _containers.RepeatedCompositeFieldContainer[RemovedClient]
    had_identity: bool
    dropped_round: int
    retraining: str
    def __init__(self, site: _Optional[str] = ..., clients: _Optional[_Iterable[_Union[RemovedClient, _Mapping]]] = ..., had_identity: bool = ..., dropped_round: _Optional[int] = ..., retraining: _Optional[str] = ...) -> None: ...

class RemovedClient(_message.Message):
    __slots__ = ("client_id", "rounds", "evaluations", "is_in_head", "is_in_bases")
    CLIENT_ID_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    EVALUATIONS_FIELD_NUMBER: _ClassVar[int]
    IS_IN_HEAD_FIELD_NUMBER: _ClassVar[int]
    IS_IN_BASES_FIELD_NUMBER: _ClassVar[int]
    client_id: str
    rounds: _containers.RepeatedScalarFieldContainer[int]
    evaluations: _containers.RepeatedScalarFieldContainer[int]
    is_in_head: bool
    is_in_bases: bool
    def __init__(self, client_id: _Optional[str] = ..., rounds: _Optional[_Iterable[int]] = ..., evaluations: _Optional[_Iterable[int]] = ..., is_in_head: bool = ..., is_in_bases: bool = ...) -> None: ...

class AuditSitesRequest(_message.Message):
    __slots__ = ("again",)
    AGAIN_FIELD_NUMBER: _ClassVar[int]
    again: bool
    def __init__(self, again: bool = ...) -> None: ...

class AuditSitesResponse(_message.Message):
    __slots__ = ("explanation", "is_pending", "round", "privacy", "warning")
    EXPLANATION_FIELD_NUMBER: _ClassVar[int]
    IS_PENDING_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    PRIVACY_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    explanation: str
    is_pending: bool
    round: int
    privacy: _status_pb2.PrivacyRecord
    warning: str
    def __init__(self, explanation: _Optional[str] = ..., is_pending: bool = ..., round: _Optional[int] = ..., privacy: _Optional[_Union[_status_pb2.PrivacyRecord, _Mapping]] = ..., warning: _Optional[str] = ...) -> None: ...
