"""`raflora docs` and `raflora template`: the manual and the deployment files that are installed with the package."""

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from rich.markdown import Markdown

from raflora.cli.support.output import stderr_console, stdout_console
from raflora.common.errors import ConfigError

PARTS = {"tutorials": "Tutorials", "how-to": "How-to guides", "reference": "Reference", "explanation": "Explanation"}
# A page or section, and the other names that lead to it: the field's terms, and names in stored texts.
_TOPICS = {
    "access-control": "access authentication mtls mutual-tls site tls",
    "access-control#action-log": "audit-log syslog",
    "aggregation#drift-correction": "client-drift drift-correction drift_correction scaffold",
    "aggregation#methods": "baselines fedavg fedit flexlora flora methods",
    "closed-form-head": "frozen-head head head-statistics",
    "comparison": "fedprox flower nvflare nvidia-flare",
    "configuration": "settings",
    "configuration#training": "learning-rate learning-rate-schedule",
    "data-and-models#peft-loraconfig-equivalents": "dora lora-alpha loraconfig rslora",
    "data-and-models#test-split-and-validation-split": "holdout test-split validation-split",
    "data-formats": "conll csv jsonl parquet",
    "data-formats#dicom": "dicom",
    "data-formats#excel": "excel spreadsheet xlsx",
    "data-protection": "audit gdpr leakage membership-inference opt-out regurgitation verify",
    "deidentify": "anonymization de-identification identifiers phi pii pseudonymization redaction",
    "devices": "cuda jetson mps rocm self-test wsl xpu",
    "differential-privacy": "dp epsilon privacy privacy-budget",
    "dp-sgd": "dpsgd",
    "evaluation#best-checkpoint-and-early-stopping": "best-adapter checkpoint checkpoints early-stopping",
    "failover": "high-availability leader-election standby",
    "gpu-memory": "fitting-the-gpu oom out-of-memory",
    "gpu-memory#cpu-offloading": "offload offloading",
    "gpu-memory#gradient-accumulation-and-gradient-checkpointing": "gradient-accumulation gradient-checkpointing",
    "gpu-memory#qlora-and-precision": "4-bit mixed-precision qlora quantization",
    "gpu-sharing": "several-federations",
    "slow-sites": "passes finish-in partial-update time-limit",
    "chat-templates": "deepseek gemma gpt-oss mistral qwen",
    "glossary#federated-learning": "cross-silo federated-learning",
    "glossary#non-iid-data": "data-heterogeneity dirichlet label-skew non-iid",
    "it-department": "firewall hospital ports",
    "it-department#software-bill-of-materials": "cyclonedx sbom",
    "join-a-federation": "join joining worker",
    "facts": "known-facts missed-facts questions learned teaches flashcards",
    "forgetting": "catastrophic-forgetting general-knowledge replay retention",
    "language-models": "causal-lm chat-template instruction-tuning llm sft",
    "table-to-model": "columns csv prompt-response spreadsheet table two-columns",
    "llama-cpp": "gguf llama.cpp modelfile ollama",
    "local-federation": "demo try-it",
    "method#core-matrix": "core core-matrix fed-sb",
    "method#muon-and-the-step-size": "muon",
    "method#server-momentum": "server-momentum",
    "method#rank-collapse": "rank-collapse",
    "predict": "inference predictions probabilities",
    "predict#chat": "chat",
    "metrics": "auroc balanced-accuracy confusion-matrix pr-auc sensitivity specificity",
    "metrics#check-the-data-before-training": "data-report",
    "monitoring": "clients grafana health mlflow prometheus rounds tensorboard tracking wandb",
    "monitoring#web-dashboard": "dashboard web",
    "multi-gpu": "data-parallel ddp deepspeed fsdp several-gpus zero-3",
    "networks#connect-through-a-proxy": "https_proxy no_proxy proxy tls-inspection",
    "networks#put-the-dashboard-behind-single-sign-on": "oauth2-proxy oidc single-sign-on sso",
    "networks#serve-port-443-behind-a-load-balancer": "443 haproxy load-balancer nginx",
    "object-store": "presigned-urls s3",
    "offline": "air-gap air-gapped wheelhouse",
    "operations#configure-client-sampling-quorum-and-deadline": "client-sampling partial-participation",
    "operations#pause-training-and-handle-stragglers": "straggler stragglers",
    "operations#roll-back-to-an-earlier-adapter": "rollback",
    "operations#stop-a-run": "stop",
    "performance": "load scalability scaling",
    "personalization": "home local-only personalisation personalize",
    "privacy-accounting": "ledger privacy-ledger",
    "python": "custom-training custom-training-loop",
    "python-api": "api",
    "ranks": "heterogeneous heterogeneous-ranks probe",
    "status": "summary",
    "plan": "estimate forecast",
    "reliability": "crash-recovery fault-tolerance resume-from-checkpoint",
    "reliability#failure-modes": "fault-matrix",
    "results": "centralized-training pooled pooled-training",
    "run-a-federation": "coordinator init start",
    "run-a-federation#run-with-docker-compose": "docker docker-compose",
    "secure-aggregation": "masked-sums secagg",
    "security": "byzantine poisoning threat-model",
    "simulation": "compare experiments simulate",
    "simulation#tune-the-learning-rate": "hyperparameter-tuning",
    "tasks": "dpo multi-label preference-tuning regression seq2seq speech speech-to-text summarization whisper",
    "tasks#named-entity-recognition-ner": "named-entity-recognition ner token-classification",
    "vision-language": "image-text-to-text llava medgemma multimodal qwen-vl smolvlm vlm vqa",
    "warm-start": "from-adapter initial-adapter",
    "site-policy": "egress",
    "text-classification": "quickstart tutorial",
    "troubleshooting": "doctor",
}
ALIASES = {alias: target for target, aliases in _TOPICS.items() for alias in aliases.split()}
_PAGE_FOLDERS = (Path(__file__).with_name("pages"), Path(__file__).resolve().parent.parent / "docs")
_GROUPS = ("edge", "hospital", "kubernetes")
_FOLDERS = (Path(__file__).parent / "examples", Path(__file__).resolve().parents[1] / "examples")  # wheel, clone


def docs(page: str = "", /, *words: str) -> None:
    """Show or search the documentation.

    Without arguments, list the pages. PAGE can also be a topic such as `secure aggregation`. Other words find the
    sections that contain all of them, first in PAGE. Output that is not a terminal stays Markdown.

    Args:
        page: A page, a command, or the first word of a topic or search.
        words: More words of the topic or search.
    """
    paths = [path for part in PARTS for path in sorted((pages_folder() / part).glob("*.md"))]
    pages = {path.stem: path.read_text(encoding="utf-8") for path in paths}
    if not page:
        for part, title in PARTS.items():
            print(f"{title}:")
            _list([(path.stem, pages[path.stem]) for path in paths if path.parent.name == part], pages, indent="  ")
        return
    found = _find((page, *words), pages)
    if not found:
        query = " ".join((page, *words))
        raise ConfigError(f"raflora docs {query}: no page or section matches; `raflora docs` lists the pages")
    if len(found) > 1:
        _list(found, pages)
        stderr_console().print("`raflora docs PAGE` shows a page; more words narrow the search.", style="dim")
    elif (console := stdout_console()).is_terminal:
        console.print(Markdown(found[0][1]))
    else:
        print(found[0][1], end="")


def pages_folder() -> Path:
    """Return the manual's folder: inside the installed package, or `docs/` of a checkout."""
    return next(folder for folder in _PAGE_FOLDERS if folder.is_dir())


def template(name: str = "", /) -> None:
    """Print a systemd unit, Kubernetes manifest or proxy configuration.

    Without a name, list the templates.

    Args:
        name: The template, such as edge/raflora-worker.service.
    """
    folder = next(folder for folder in _FOLDERS if folder.is_dir())
    names = [f"{group}/{path.name}" for group in _GROUPS for path in sorted((folder / group).glob("*.*"))]
    if not name:
        print(*names, sep="\n")
    elif name in names:
        print((folder / name).read_text(encoding="utf-8"), end="")
    else:
        raise ConfigError(f"raflora template {name}: there is no such template; `raflora template` lists them")


def _list(sections: Sequence[tuple[str, str]], pages: Mapping[str, str], indent: str = "") -> None:
    width = max(map(len, pages))
    for name, text in sections:
        print(f"{indent}{name:<{width}}  {_title_of(text)}")


def _find(words: Sequence[str], pages: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the page name and text of each match. A page, an alias or a command gives exactly one."""
    words = " ".join(words).split()
    topic = Path("-".join(words)).name.removesuffix(".md").lower()
    name, _, anchor = ALIASES.get(topic, topic).partition("#")
    if name not in pages and len(words) == 1:
        name = _page_about(name, pages)
    if name in pages:
        return [(name, _section(pages[name], anchor))]
    if f"# raflora {' '.join(words)}\n" in pages["cli"]:
        return [("cli", _section(pages["cli"], f"raflora-{topic}"))]
    within = _sections_with(words[1:], {words[0]: pages[words[0]]}) if words[0] in pages else []
    return within or _sections_with(words, pages)


def _page_about(word: str, pages: Mapping[str, str]) -> str:
    """Return the page that uses a command most often or documents a settings table, or "" if there is none."""
    word = re.escape(word)
    guides = {name: text for name, text in pages.items() if name != "cli"}
    for pattern in (rf"^raflora {word}\b", rf"`raflora {word}\b", rf"^### `\[+{word}\]"):
        counts = {name: len(re.findall(pattern, text, flags=re.MULTILINE)) for name, text in guides.items()}
        best = max(reversed(counts), key=counts.__getitem__)  # the later page wins a tie, so a guide beats a tutorial
        if counts[best]:
            return best
    return ""


def _title_of(text: str) -> str:
    found = re.match(r"#+ (.+)", text)
    return found[1].replace("`", "") if found else ""


def _sections_with(words: Sequence[str], pages: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the sections that contain all words as prefixes, those with the most in their heading first."""
    patterns = [re.compile(rf"(?<!\w){re.escape(word)}", re.IGNORECASE) for word in words]
    found = []
    for name, text in pages.items():
        lines = text.splitlines(keepends=True)
        starts = [number for number, _, _ in _headings(lines)]
        sections = ("".join(lines[start:end]) for start, end in zip(starts, [*starts[1:], len(lines)], strict=True))
        found += [(name, section) for section in sections if all(pattern.search(section) for pattern in patterns)]
    return sorted(found, key=lambda each: -sum(bool(pattern.search(_title_of(each[1]))) for pattern in patterns))


def _section(text: str, anchor: str) -> str:
    """Return the section with this anchor and its subsections, or the whole text if the anchor is empty."""
    lines = text.splitlines(keepends=True)
    headings = _headings(lines)
    start, level = next(((number, level) for number, level, title in headings if _anchor_of(title) == anchor), (0, 0))
    end = next((number for number, other, _ in headings if number > start and other <= level), len(lines))
    return "".join(lines[start:end])


def _headings(lines: Sequence[str]) -> list[tuple[int, int, str]]:
    """Return the line number, level and title of each heading outside code blocks."""
    found = []
    is_code = False
    for number, line in enumerate(lines):
        is_code ^= line.startswith("```")
        if not is_code and (heading := re.match(r"(#+) (.+)", line)):
            found.append((number, len(heading[1]), heading[2]))
    return found


def _anchor_of(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")
