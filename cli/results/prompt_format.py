"""`raflora export --worker`: a language model's prompt format, taken from one site's settings."""

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from raflora.cli.results.origin import Origin
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.common.reports.preprocessing import CHANGED, CHAT, CHAT_DEFAULT, PROMPT_FORMAT, TEMPLATE, UNREPORTED
from raflora.common.tasks import task_spec
from raflora.worker.adapter_files.prompting import PromptFormat
from raflora.worker.agent.personalization.site_model import site_model
from raflora.worker.config import WorkerConfig
from raflora.worker.data.loading import read_first
from raflora.worker.data.records.conversations import PROMPT_RESPONSE, TEXT, format_of, is_chat
from raflora.worker.readers.rows import DataError


def with_prompt_format(origin: Origin, worker: Path) -> Origin:
    """Return the record with the prompt format of the site with this settings file."""
    settings = settings_of(WorkerConfig, worker, environ={})
    own = site_model(settings.state_dir)
    trained = own.record if own and own.record.manifest_digest == origin.manifest_digest else origin
    defaults = trained.defaults
    origin = replace(
        origin,
        chat_template=trained.chat_template or origin.chat_template,
        answer_ends=trained.answer_ends or origin.answer_ends,
        tokenizer_digest=trained.tokenizer_digest or origin.tokenizer_digest,
    )
    if task_spec(origin.task).is_vision_language:  # which has one format
        system = settings.data.system_message
        return replace(origin, asked=origin.asked and replace(origin.asked, system_message=system, defaults=defaults))
    used = origin.preprocessing
    asked = read_prompt_format(worker, None if used is None else origin.asked, origin.preprocessing_differs)
    if used is not None and asked != origin.asked:
        template = "" if asked.chat else asked.prompt_template
        used = replace(used, prompt_format=CHAT if asked.chat else TEMPLATE, prompt_template=template)
    return replace(origin, asked=replace(asked, defaults=defaults), preprocessing=used)


def read_prompt_format(
    worker: Path, recorded: PromptFormat | None = None, differs: Collection[str] = ()
) -> PromptFormat:
    """Return the prompt format of the site with this settings file. Raises ConfigError if it cannot be determined.

    Where the site leaves `data.chat` to the federation, the `recorded` format decides if all sites reported it.
    Otherwise the chat template is off, unless `differs` says that the federation prefers it.
    """
    # Environment overrides are meant for a worker on this machine, not for that site.
    config = settings_of(WorkerConfig, worker, environ={})
    data = config.data
    is_unset = data.chat is None and data.prompt_template == "{prompt}"
    if is_unset and recorded is not None and {PROMPT_FORMAT, UNREPORTED, CHANGED}.isdisjoint(differs):
        data = data.model_copy(update={"chat": recorded.chat})
    kind: str = data.format
    if kind == "auto" and not data.chat:
        try:
            kind = format_of(read_first(data, offline=config.model.offline), data)
        except DataError as error:
            raise ConfigError(f"--worker {worker}: data.format is not set and cannot be detected: {error}") from None
    if is_unset and kind == PROMPT_RESPONSE and CHAT_DEFAULT in differs:
        raise ConfigError(
            f"--worker {worker}: data.chat is not set, and the sites' reports do not show whether this site used the "
            "chat template; set data.chat in a copy of the file: true if the site's tokenizer has a chat template and "
            "its worker supports model.prefer_chat, otherwise false"
        )
    return PromptFormat(is_chat(kind, data), data.prompt_template, "" if kind == TEXT else data.system_message)
