"""`raflora chat`: talk to an exported language model in the terminal. Nothing is stored."""

import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter
from cyclopts.types import PositiveInt

from raflora.cli.prediction.loading import Export, data_settings, inference_of, read_export
from raflora.cli.results.evaluate import BaseModelOptions, is_merged
from raflora.cli.results.preprocessing import varying_note
from raflora.cli.support.formatting import counted, plain, plain_lines
from raflora.cli.support.output import Format, hint
from raflora.cli.support.site_model import adapter_in
from raflora.common.errors import ConfigError, RafloraError
from raflora.common.settings import configure_cpu_kernels
from raflora.common.tasks import IMAGE_TEXT, task_spec
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.trainer.quiet import silence_libraries

if TYPE_CHECKING:
    from raflora.worker.prediction.chat import Chat, Content, Exchange

_HELP = """\
/base, /adapter  answer without or with the adapter
/retry           answer the last message again, for example after a switch
/image FILE      show a vision-language model this image with the next message; /send sends it without a text
/clear           start a new conversation
/exit            leave, as Ctrl-D does; Ctrl-C stops an answer
End a line with \\ to continue it. Write // for a message that starts with /."""


def chat(
    folder: Annotated[Path, Parameter(help="A folder from `raflora export`, or a worker's state folder.")],
    /,
    *,
    system: Annotated[str, Parameter(help="A system message in place of the records'. A site's own goes first.")] = "",
    history: Annotated[
        bool | None,
        Parameter(negative="--no-history", help="Show the model earlier turns. Default: unless its records had none."),
    ] = None,
    image: Annotated[tuple[Path, ...], Parameter(help="An image for the first message. Repeatable.")] = (),
    chat_template_kwargs: Annotated[
        str, Parameter(help="""Variables of the chat template as JSON, such as '{"enable_thinking": true}'.""")
    ] = "",
    max_new_tokens: Annotated[
        PositiveInt | None,
        Parameter(help="The longest answer. Default: 256, or more if the model was trained on longer ones."),
    ] = None,
    set_: Annotated[
        tuple[str, ...], Parameter(name="--set", help="Override the prompt format, as in data.chat=true. Repeatable.")
    ] = (),
    base: BaseModelOptions = BaseModelOptions(),
    format: Annotated[Format, Parameter(help="With json, each answer is one line of JSON.")] = "table",
) -> None:
    """Talk to an exported language model.

    Streams greedy answers to prompts in the format of training. /base and /adapter switch the adapter off and on, and
    /help lists the other commands. Messages can also be piped in, one per line.
    """
    folder = adapter_in(folder)
    export = read_export(folder, data_settings(set_))
    if not task_spec(export.origin.task).is_language_model:
        raise ConfigError(f"{folder}: its task is {export.origin.task!r}, not causal-lm or dpo; use `raflora predict`")
    has_vision = task_spec(export.origin.task).is_vision_language
    images = [_image_part(path, has_vision=has_vision) for path in image]
    if system and not export.config.chat:
        raise ConfigError(f"--system: {folder} was not trained with a chat template, so it takes no system message")
    variables = _template_variables(chat_template_kwargs)
    if variables and not export.config.chat:
        raise ConfigError(f"--chat-template-kwargs: {folder} was not trained with a chat template")
    has_history = _has_history(export, is_wanted=history)
    set_up_logs("text", "warning")
    configure_cpu_kernels()  # a worker may be training on this machine
    inference = inference_of(export, base, batch_size=1, max_new_tokens=max_new_tokens)
    silence_libraries()
    for note in (*export.notes, *inference.notes):
        hint(f"warning: {plain(note)}")
    if export.origin.defaults.varying and not system:
        hint(f"warning: {plain(varying_note(export.origin))}{' (--system)' * bool(export.config.chat)}")
    model = inference.chat(system, variables)
    has_adapter = not is_merged(folder)
    is_json = format == "json"
    _converse(_Conversation(model, images, has_adapter, has_vision, has_history, is_json))


def _converse(conversation: _Conversation) -> None:
    """Handle the messages until the user leaves. An error ends only a piped conversation."""
    for message in _messages():
        if message.strip() in ("/exit", "/quit", "/bye"):
            return
        try:
            conversation.handle(message)
        except (RafloraError, KeyboardInterrupt) as error:
            if not sys.stdin.isatty():
                raise
            hint(plain(str(error)) or "Stopped. This answer is not part of the conversation.")


def _has_history(export: Export, *, is_wanted: bool | None) -> bool:
    """Return whether the model sees the earlier turns, and say why not. Raises ConfigError if it cannot."""
    if not export.config.chat:
        if is_wanted:
            raise ConfigError(f"--history: {export.folder} was not trained with a chat template, so it has no turns")
        hint("This model's prompt format has no turns, so it sees each message without the earlier ones.")
        return False
    if is_wanted is None and not export.origin.defaults.has_history:
        hint("This model was trained on single questions, so it sees each one alone; --history adds the earlier ones.")
        return False
    return is_wanted is not False


@dataclass
class _Conversation:
    """The history, and which of the two models answers."""

    model: Chat
    images: list[dict[str, str]]  # for the next message
    has_adapter: bool
    has_vision: bool
    has_history: bool
    is_json: bool
    _history: list[Exchange] = field(default_factory=list)
    _last: tuple[list[Exchange], Content] | None = None  # the last question, and the history before it
    _speaker: str = "adapter"

    def handle(self, message: str) -> None:
        """Run a command or answer a message. Raises ConfigError, DataError or ModelError."""
        match message.strip():
            case "":
                pass
            case "/help":
                hint(_HELP)
            case "/base" if not self.has_adapter:
                raise ConfigError("/base: a merged model has no adapter to switch off; export without --merged")
            case "/base" | "/adapter" as command:
                self._speaker = command.removeprefix("/")
            case "/clear":
                self._history = []
                self._last = None
                self.images = []
            case "/retry":
                if self._last is None:
                    raise ConfigError("/retry: there is no message to answer yet")
                self._answer(*self._last)
            case command if command.startswith("/") and not command.startswith("//"):
                self._handle_images(command)
            case question:
                self._answer(self._history, self._with_images(question.removeprefix("/")))

    def _handle_images(self, command: str) -> None:
        name, _, file = command.partition(" ")
        if name == "/image":
            self.images.append(_image_part(Path(file.strip().strip("'\"")), has_vision=self.has_vision))
        elif command != "/send":
            raise ConfigError(f"{command:.40}: no such command; see /help, or start a message with // for /")
        elif not self.images:
            raise ConfigError("/send: there is no image to send; add one with /image FILE")
        else:
            self._answer(self._history, self._with_images(""))

    def _with_images(self, text: str) -> Content:
        images = self.images
        self.images = []
        return [*images, {"type": "text", "text": text}] if images else text

    def _answer(self, history: list[Exchange], question: Content) -> None:
        self._last = (history, question)
        self._write(f"{self._speaker}> ")
        try:
            reply = self.model.reply(history, question, uses_adapter=self._speaker == "adapter", write=self._write)
        finally:
            self._write("\n")
        if self.has_history:
            self._history = [*history[reply.num_left_out :], (question, reply.content)]
        if self.is_json:
            print(json.dumps({"model": self._speaker, "prompt": question, **asdict(reply)}), flush=True)
        if reply.num_left_out:
            hint(f"The model's context is full, so it has lost the first {counted(reply.num_left_out, 'exchange')}.")
        if reply.is_cut:
            hint(f"The answer was cut at {counted(self.model.options.max_new_tokens, 'token')} (--max-new-tokens).")

    def _write(self, text: str) -> None:
        if not self.is_json:
            print(plain_lines(text), end="", flush=True)


def _image_part(path: Path, *, has_vision: bool) -> dict[str, str]:
    if not has_vision:
        raise ConfigError(f"{path}: this model reads only text; images need an export of the task {IMAGE_TEXT}")
    if not path.expanduser().is_file():
        raise ConfigError(f"{path}: is not a file; name an image on this machine")
    return {"type": "image", "path": str(path.expanduser().absolute())}


def _template_variables(text: str) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(found := json.loads(text or "{}"), dict):
            return found
    raise ConfigError(f'--chat-template-kwargs {text!r:.60}: expected a JSON object, as in {{"enable_thinking": true}}')


def _messages() -> Iterator[str]:
    """Yield the messages until the input ends."""
    is_terminal = sys.stdin.isatty() and sys.stdout.isatty()
    if reconfigure := getattr(sys.stdin, "reconfigure", None):
        reconfigure(errors="surrogateescape", newline=None)
    if is_terminal:
        with suppress(ImportError):
            import_module("readline")  # gives `input` line editing and a history
        hint(_HELP)
    lines = list[str]()
    with suppress(EOFError):
        while True:
            prompt = "...> " if lines else "you> "
            line = _checked(input(prompt if is_terminal else ""))
            lines.append(line.removesuffix("\\"))
            if not line.endswith("\\"):
                yield "\n".join(lines)
                lines = []
    yield "\n".join(lines)


def _checked(line: str) -> str:
    """Return a line without a byte-order mark. Raises ConfigError if piped text has another encoding."""
    valid = line.encode(errors="replace").decode().replace("\0", "?")
    if valid != line:
        problem = f"the input is not valid {sys.stdin.encoding}"
        if not sys.stdin.isatty():
            raise ConfigError(f"{problem}; convert it, for example with iconv")
        hint(f"warning: {problem}, so some bytes are read as ?")
    return valid.removeprefix("\ufeff")
