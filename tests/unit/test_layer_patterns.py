"""Layer patterns sent by a coordinator: which are valid, and which a site policy allows."""

from dataclasses import replace

import pytest

from raflora.common.errors import InvalidRequest
from raflora.worker.agent.guard import policy, validation
from raflora.worker.agent.guard.policy import PolicyRefused
from raflora.worker.agent.guard.validation import MAX_LAYER_CHARACTERS, MAX_LAYER_PATTERNS
from raflora.worker.agent.messages import HandshakeResult, ModelRequest
from raflora.worker.policy_config import SitePolicy

MODEL = ModelRequest(
    base_model="a model",
    base_model_digest="",
    task="causal-lm",
    labels=(),
    target_modules=("all-linear",),
    modules_to_save=(),
    global_rank=8,
    seed=1,
)


def handshake(*target_modules: str, modules_to_save: tuple[str, ...] = ()) -> HandshakeResult:
    model = replace(MODEL, target_modules=target_modules, modules_to_save=modules_to_save)
    return HandshakeResult(protocol=1, federation="hospitals", model=model)


@pytest.mark.parametrize(
    "pattern", ["*_proj", "model.layers.1?.self_attn.q_proj", "*", "?", "layers.*.mlp.*", "a" * MAX_LAYER_CHARACTERS]
)
def test_stars_and_question_marks_are_valid_wildcards(pattern: str) -> None:
    validation.check_handshake(handshake(pattern))


@pytest.mark.parametrize(
    "pattern",
    [r".*\.q_proj", "[qv]_proj", "(a+)+b", "q_proj|v_proj", "..", "*" * (MAX_LAYER_CHARACTERS + 1), "", "q\n"],
)
def test_other_pattern_syntax_is_rejected(pattern: str) -> None:
    with pytest.raises(InvalidRequest, match=r"target_modules .*a layer name or suffix; \* and \? are allowed"):
        validation.check_handshake(handshake(pattern))


@pytest.mark.parametrize("name", ["classif*", "?", "classifie?"])
def test_modules_to_save_accepts_no_patterns(name: str) -> None:
    with pytest.raises(InvalidRequest, match=r"modules_to_save .*no pattern"):
        validation.check_handshake(handshake("q_proj", modules_to_save=(name,)))


def test_the_number_of_patterns_is_limited() -> None:
    validation.check_handshake(handshake(*(f"*.{number}" for number in range(MAX_LAYER_PATTERNS)), "q_proj", "v_proj"))
    with pytest.raises(InvalidRequest, match=f"{MAX_LAYER_PATTERNS + 1} patterns; the limit is {MAX_LAYER_PATTERNS}"):
        validation.check_handshake(handshake(*(f"*.{number}" for number in range(MAX_LAYER_PATTERNS + 1))))


@pytest.mark.parametrize(
    ("pattern", "allowed"),
    [
        ("layers.1?.self_attn.q_proj", "q_proj"),
        ("layers.1?.self_attn.q_proj", "self_attn.q_proj"),
        ("*.q_proj", "q_proj"),
        ("?.q_proj", "q_proj"),
    ],
)
def test_a_pattern_is_allowed_if_every_possible_match_is_allowed(pattern: str, allowed: str) -> None:
    policy.check_handshake(SitePolicy(allowed_target_modules=(allowed,)), handshake(pattern))


@pytest.mark.parametrize(
    ("pattern", "allowed"),
    [
        ("*", "q_proj"),
        ("*q_proj", "q_proj"),  # also xq_proj
        ("?q_proj", "q_proj"),
        ("*_proj", "q_proj"),
        ("q_pro?", "q_proj"),
        ("q_*", "q_proj"),
        ("q_proj*", "q_proj"),
        ("self_attn.?_proj", "self_attn.q_proj"),
        ("*.q_proj", "self_attn.q_proj"),  # also mlp.q_proj
        ("self_att?.q_proj", "self_attn.q_proj"),
        ("all-linea?", "all-linear"),
    ],
)
def test_a_pattern_is_rejected_if_it_could_match_other_layers(pattern: str, allowed: str) -> None:
    with pytest.raises(PolicyRefused, match=r"policy\.allowed_target_modules allows"):
        policy.check_handshake(SitePolicy(allowed_target_modules=(allowed,)), handshake(pattern))
