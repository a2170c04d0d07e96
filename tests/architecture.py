"""The architecture rules as data, and pure functions that check source files against them.

A checker takes parsed sources and returns violations with file and line. Nothing here reads the project:
`test_architecture.py` does that, and uses small synthetic sources to prove that each rule can fail.
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import cache
from graphlib import CycleError, TopologicalSorter

INTERFACE = "raflora"  # the files of the package itself: what `import raflora` offers

# The internal packages that each package may import.
MAY_IMPORT: Mapping[str, frozenset[str]] = {
    "common": frozenset(),
    "coordinator": frozenset({"common"}),
    "worker": frozenset({"common"}),
    "simulation": frozenset({"common", "coordinator", "worker"}),
    "cli": frozenset({"common", "coordinator", "worker", "simulation"}),
    INTERFACE: frozenset({"common", "coordinator", "worker", "cli"}),
}

HEAVY = frozenset({"torch", "torchvision", "transformers", "peft", "datasets", "accelerate", "trl", "deepspeed"})
GRPC = frozenset({"grpc", "grpc_health", "grpc_reflection", "grpc_status"})
PROTOBUF = frozenset({"raflora.v1", "google"})
TRACKING = frozenset({"tensorboard", "mlflow", "wandb"})
CRYPTOGRAPHY = frozenset({"cryptography"})
PROMETHEUS = frozenset({"prometheus_client"})
OBJECT_STORES = frozenset({"botocore", "obstore"})

# The file patterns in which each group of third-party libraries may be imported.
ONLY_IN: Mapping[frozenset[str], tuple[str, ...]] = {
    HEAVY: ("worker/*", "simulation/*"),
    GRPC: (
        "coordinator/servicers/*",
        "coordinator/server.py",
        "coordinator/failover/standby_server.py",
        "common/transport/channel.py",
        "common/transport/connection.py",
        "common/transport/leader_discovery.py",
        "worker/agent/transport/client.py",
        "cli/*",
    ),
    PROTOBUF: (
        "coordinator/servicers/*",
        "coordinator/server.py",
        "worker/agent/transport/client.py",
        "worker/agent/transport/wire_messages.py",
        "common/transport/connection.py",
        "cli/*",
    ),
    TRACKING: ("common/telemetry/trackers.py",),
    PROMETHEUS: ("common/telemetry/metrics.py",),
    OBJECT_STORES: ("coordinator/stores/object_store/bucket.py", "coordinator/stores/object_store/signing.py"),
    CRYPTOGRAPHY: (
        "common/auth/certificates.py",
        "common/secure_aggregation/crypto.py",
        "common/system/digests.py",
        "coordinator/identity/*",
        "worker/agent/auth/certificates.py",
        "cli/*",
    ),
}

# The trainer process loads torch but not gRPC. The agent, and the files that both share, load no torch.
TRAINER_SIDE = ("worker/trainer/", "worker/data/", "worker/prediction/", "worker/deidentification/")
AGENT_SIDE = "worker/agent/"
# Folders whose files and subfolders import each other in one direction only.
LAYERED = ("worker/", AGENT_SIDE, "worker/trainer/", "worker/data/")
# These handlers run inference too, so they stand above `worker/prediction/`, which uses the trainer's parts.
MAIN_LOOPS = ("worker/trainer/handlers/loading.py", "worker/trainer/handlers/evaluating.py")

_RUNNER = "worker/agent/tasks/runner.py"
_NOTICES = "worker/agent/notices.py"
# The calls by which something leaves a site or its privacy budget is spent, and the files that may make them.
CALLED_ONLY_IN: Mapping[tuple[str, ...], tuple[str, ...]] = {
    ("*.submit_evaluation", "*.answer_step", "*uploads.send", "*uploads.submit"): (_RUNNER,),
    ("*ledger.spend", "*.charge"): (_RUNNER,),
    ("*.submit_update", "*.begin_upload", "*client.upload", "*transfers.upload"): ("worker/agent/transport/*",),
    ("*client.join", "*client.leave", "*.fail_task", "*.report_gain", "*.report_retention"): (_NOTICES,),
    ("*.report_clearance",): (_NOTICES,),
    ("*.heartbeat",): ("worker/agent/lease.py",),
}

PURE = "coordinator/federation/*"
# The state machine shares the wire's typed errors, the formatting of sizes, the rules of secure aggregation, and the
# arithmetic of class counts and of rounds.
PURE_MAY_USE = frozenset(
    {"raflora.common.errors", "raflora.common.text.formatting", "raflora.common.secure_aggregation.roster"}
    | {"raflora.common.telemetry.metric_names", "raflora.common.reports.sums", "raflora.common.tasks"}
    | {f"raflora.common.reports.{name}" for name in ("counts", "curves", "data_summary", "preprocessing", "report")}
    | {"raflora.common.text.durations", "raflora.common.recipe.round_plan", "raflora.common.recipe.partial_training"}
    | {"raflora.common.reports.protection", "raflora.common.reports.combined_metrics", "raflora.common.modes"}
    | {"raflora.common.recipe.versions", "raflora.common.recipe.skipping", "raflora.common.lora.training_plan"}
    | {"raflora.common.changes.references", "raflora.common.reports.retention"}
    | {"raflora.common.recipe.chat", "raflora.common.reports.knowledge", "raflora.common.reports.clearance"}
    | {f"raflora.common.recipe.{name}" for name in ("shared", "classifier", "private")}
)
# Standard library modules that a pure function must not use.
IMPURE = frozenset(
    {"asyncio", "datetime", "io", "logging", "os", "pathlib", "random", "secrets", "shutil", "socket"}
    | {"sqlite3", "subprocess", "tempfile", "threading", "time", "uuid"}
)

STEP_SIZE_NAME = re.compile(r"(\w+\.)*muon_step|planned_step\(.*\)")
STEP_SIZE_IN = ("common/recipe/*", "worker/trainer/self_test/references.py")  # the latter is an independent check

RELEASE = re.compile(r"(?<![\w.])0\.\d{1,2}\.\d+(?!\.?\d)")  # but no part of an IP address
# The migrations, and the simulation's documented presets with the report that compares them.
RELEASES_IN = ("*/migrate.py", "simulation/presets.py", "simulation/experiment.py", "simulation/report/pooled.py")

PEFT_KEY_PREFIX = "base_model." + "model"
PEFT_KEYS_IN = "worker/adapter_files/peft_format.py"
ENVIRONMENT_IN = "common/settings.py"
HANDS_ENVIRONMENT_ON = ("common/system/fork_client.py", "common/system/environment.py")  # to a child, as a whole
CODE_CARRIERS = frozenset({"pickle", "cPickle", "dill", "cloudpickle", "joblib", "marshal", "shelve"})

MAX_FUNCTION_LINES = 60


@dataclass(frozen=True)
class Source:
    """One parsed file."""

    path: str  # relative to the repository, with slashes
    tree: ast.Module

    @property
    def module(self) -> str:
        """The dotted name under which it is imported."""
        path = self.path if self.path.startswith(f"{INTERFACE}/") else f"raflora/{self.path}"
        return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


@dataclass(frozen=True)
class Import:
    """One imported name: `from a.b import c` is a.b.c, which may be a module or something inside a.b."""

    path: str
    line: int
    name: str
    at_top: bool  # executed when the file is imported

    @property
    def package(self) -> str:
        """The top-level package, or the subpackage for an import from raflora."""
        first, _, rest = self.name.partition(".")
        part = rest.partition(".")[0]
        if first != "raflora":
            return first
        return part if part in MAY_IMPORT else f"raflora.{part}" if part == "v1" else INTERFACE


@dataclass(frozen=True)
class Breach:
    """A rule violation and its location."""

    path: str
    line: int
    sentence: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.sentence}"


def parse(path: str, text: str) -> Source:
    """Parse a file's text."""
    return Source(path, ast.parse(text, filename=path))


@cache
def imports_of(source: Source) -> tuple[Import, ...]:
    """Every import of a file, those inside functions too."""
    return tuple(_imports_in(source))


@cache
def _nodes_of(source: Source) -> tuple[ast.AST, ...]:
    return tuple(ast.walk(source.tree))


def _imports_in(source: Source) -> Iterator[Import]:
    deferred = {
        id(inner)
        for outer in _nodes_of(source)
        if isinstance(outer, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) or _is_typing_only(outer)
        for inner in ast.walk(outer)
    }
    for node in _nodes_of(source):
        at_top = id(node) not in deferred
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield Import(source.path, node.lineno, alias.name, at_top)
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                yield Import(source.path, node.lineno, f"{node.module or ''}.{alias.name}", at_top)


def _is_typing_only(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) in {"TYPE_CHECKING", "typing.TYPE_CHECKING"}


def table_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield the internal imports that MAY_IMPORT does not allow."""
    for source in sources:
        room = source.path.partition("/")[0]
        for found in imports_of(source):
            if found.package in MAY_IMPORT and found.package not in MAY_IMPORT[room] | {room}:
                yield Breach(found.path, found.line, f"{room} must not import {found.package} ({found.name})")


def old_name_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield internal imports without the `raflora.` prefix, which would load a second copy of the module."""
    for source in sources:
        for found in imports_of(source):
            if found.name.partition(".")[0] in MAY_IMPORT.keys() - {INTERFACE}:
                yield Breach(found.path, found.line, f"{found.name} is imported as raflora.{found.name}")


def outside_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Imports of libraries outside the files that ONLY_IN names."""
    for source in sources:
        for found in imports_of(source):
            for libraries, patterns in ONLY_IN.items():
                if found.package in libraries and not _matches(source.path, patterns):
                    allowed = ", ".join(patterns)
                    yield Breach(found.path, found.line, f"{found.package} belongs only in {allowed}")


def worker_breaches(sources: Sequence[Source]) -> Iterator[Breach]:
    """Agent files that reach torch and trainer files that reach grpc, directly or through another file."""
    for source in sources:
        if not source.path.startswith("worker/"):
            continue
        is_trainer = source.path.startswith(TRAINER_SIDE)
        forbidden = GRPC if is_trainer else HEAVY
        side = "the trainer process, which speaks no gRPC" if is_trainer else "the agent, which loads no torch"
        for found in imports_of(source):
            if found.name.startswith("raflora.worker.agent") and not source.path.startswith(AGENT_SIDE):
                yield Breach(source.path, found.line, f"is outside the agent, but imports {found.name}")
        for chain in reached(source, sources, top_only=False):
            if chain[-1].package in forbidden:
                yield Breach(source.path, chain[0].line, f"is part of {side}, but imports {_story(chain)}")


def start_breaches(start: str, sources: Sequence[Source], forbidden: frozenset[str]) -> Iterator[Breach]:
    """Libraries that are loaded as soon as the module `start` is imported, though they must not be."""
    source = next(s for s in sources if s.path == start)
    for chain in reached(source, sources, top_only=True):
        if chain[-1].package in forbidden:
            yield Breach(start, chain[0].line, f"loads {_story(chain)} when it is imported")


def reached(start: Source, sources: Iterable[Source], *, top_only: bool) -> Iterator[tuple[Import, ...]]:
    """Yield every direct or indirect import of a file, each with one chain of imports that leads to it."""
    by_module = {source.module: source for source in sources}
    seen = {start.module}
    waiting: list[tuple[Source, tuple[Import, ...]]] = [(start, ())]
    while waiting:
        source, chain = waiting.pop()
        for found in imports_of(source):
            if top_only and not found.at_top:
                continue
            yield (*chain, found)
            target = target_of(found, by_module)
            if target and target not in seen:
                seen.add(target)
                waiting.append((by_module[target], (*chain, found)))


def target_of(found: Import, by_module: Mapping[str, Source]) -> str | None:
    """Return the internal module that an import refers to: the longest known prefix of its name.

    The result is never the top-level package, which is imported with every module and loads nothing itself.
    """
    words = found.name.split(".")
    candidates = (".".join(words[:length]) for length in range(len(words), 1, -1))
    return next((name for name in candidates if name in by_module), None)


def purity_breaches(sources: Sequence[Source]) -> Iterator[Breach]:
    """Imports of the state machine, direct or not, that are not its own or pure parts of the standard library."""
    own = {s.module for s in sources if fnmatch(s.path, PURE)} | PURE_MAY_USE
    by_module = {source.module: source for source in sources}
    for source in sources:
        if not fnmatch(source.path, PURE):
            continue
        for chain in reached(source, sources, top_only=False):
            found = chain[-1]
            is_own = target_of(found, by_module) in own
            is_pure = found.package in {*sys.stdlib_module_names, "humanize"} and found.package not in IMPURE
            if not is_own and not is_pure:
                yield Breach(source.path, chain[0].line, f"the state machine must not import {_story(chain)}")


def circle_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield import cycles, including those through imports inside functions."""
    by_module = {source.module: source for source in sources}
    graph: dict[str, dict[str, Import]] = {name: {} for name in by_module}
    for name, source in by_module.items():
        for found in imports_of(source):
            target = target_of(found, by_module)
            if target and target != name:
                graph[name].setdefault(target, found)
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        circle = error.args[1][::-1]
        first = graph[circle[0]][circle[1]]
        yield Breach(first.path, first.line, "a circle of imports: " + " > ".join(circle))


def upward_breaches(sources: Iterable[Source], folder: str) -> Iterator[Breach]:
    """Yield a cycle among the files and subfolders directly in `folder`, each subfolder counting as one."""
    by_module = {source.module: source for source in sources}
    graph: dict[str, dict[str, Import]] = {}
    for source in by_module.values():
        for found in imports_of(source):
            target = target_of(found, by_module)
            if target and source.path.startswith(folder) and by_module[target].path.startswith(folder):
                own = source.path.removeprefix(folder).partition("/")[0]
                other = by_module[target].path.removeprefix(folder).partition("/")[0]
                if source.path in MAIN_LOOPS and other == "prediction":
                    continue
                if own != other:
                    graph.setdefault(own, {}).setdefault(other, found)
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        circle = error.args[1][::-1]
        first = graph[circle[0]][circle[1]]
        yield Breach(first.path, first.line, f"parts of {folder} import each other: {' > '.join(circle)}")


def sending_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield the worker's uses of a call that sends or spends something, outside the files that CALLED_ONLY_IN names."""
    for source in sources:
        if not source.path.startswith("worker/"):
            continue
        used = [(found.line, ".".join(found.name.split(".")[-2:])) for found in imports_of(source)]
        used += [(node.lineno, ast.unparse(node)) for node in _nodes_of(source) if isinstance(node, ast.Attribute)]
        for line, name in used:
            for calls, patterns in CALLED_ONLY_IN.items():
                if _matches(name, calls) and not _matches(source.path, patterns):
                    yield Breach(source.path, line, f"{name} is called only in {', '.join(patterns)}")


def assignment_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield each `a, b = x, y` that could be one assignment per line, which a swap cannot."""
    for source in sources:
        for node in _nodes_of(source):
            match node:
                case ast.Assign(targets=[ast.Tuple(elts=targets)], value=ast.Tuple(elts=values)):
                    assigned = {ast.unparse(target) for target in targets}
                    read = {ast.unparse(inner) for value in values[1:] for inner in ast.walk(value)}
                    is_unpacking = any(isinstance(each, ast.Starred) for each in (*targets, *values))
                    if not is_unpacking and assigned.isdisjoint(read):
                        yield Breach(source.path, node.lineno, "write one assignment per line")


def step_size_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield arithmetic on Muon's step outside the files that may compute it."""
    for source in sources:
        if _matches(source.path, STEP_SIZE_IN):
            continue
        for node in _nodes_of(source):
            operands = ast.iter_child_nodes(node) if isinstance(node, ast.BinOp | ast.AugAssign) else ()
            if any(STEP_SIZE_NAME.fullmatch(ast.unparse(operand)) for operand in operands):
                yield Breach(source.path, node.lineno, "a factor on Muon's step belongs in common/recipe/classifier.py")


def release_breaches(texts: Mapping[str, str]) -> Iterator[Breach]:
    """Yield the lines, comments included, that name a release outside RELEASES_IN. `texts` is keyed by path."""
    for path, text in texts.items():
        for number, line in enumerate(text.splitlines(), 1):
            if (found := RELEASE.search(line)) and not _matches(path, RELEASES_IN):
                yield Breach(path, number, f"release {found[0]} belongs in a migrate.py; say what holds today")


def peft_key_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Strings with PEFT's key prefix outside the one file that knows it."""
    for source in sources:
        for node in _nodes_of(source):
            if not isinstance(node, ast.Constant) or not isinstance(node.value, str):
                continue
            if PEFT_KEY_PREFIX in node.value and source.path != PEFT_KEYS_IN:
                yield Breach(source.path, node.lineno, f"PEFT's key names stand only in {PEFT_KEYS_IN}")


def environment_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield accesses to environment variables outside common/settings.py."""
    names = {"environ", "environb", "getenv", "getenvb", "putenv"}
    for source in sources:
        if source.path in {ENVIRONMENT_IN, *HANDS_ENVIRONMENT_ON}:
            continue
        lines = [i.line for i in imports_of(source) if i.name in {f"os.{name}" for name in names}]
        for node in _nodes_of(source):
            if isinstance(node, ast.Attribute) and node.attr in names and ast.unparse(node.value) == "os":
                lines.append(node.lineno)
        for line in lines:
            yield Breach(source.path, line, f"environment variables are read only in {ENVIRONMENT_IN}")


def inherited_environment_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield subprocesses without `env`. They read the live environment, which another thread may be reallocating."""
    starts = {"subprocess.Popen", "subprocess.run", "subprocess.check_output", "asyncio.create_subprocess_exec"}
    for source in sources:
        for node in _nodes_of(source):
            is_start = isinstance(node, ast.Call) and ast.unparse(node.func) in starts
            if is_start and not any(keyword.arg == "env" for keyword in node.keywords):
                yield Breach(source.path, node.lineno, "a subprocess needs env=, such as current_environment()")


def unsafe_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield ways to execute data as code: pickle and similar modules, torch.load, and remote code from a hub."""
    for source in sources:
        for found in imports_of(source):
            if found.package in CODE_CARRIERS or found.name == "torch.load":
                yield Breach(found.path, found.line, f"{found.name} runs code from data; it is never used")
        for node in _nodes_of(source):
            if isinstance(node, ast.Attribute) and ast.unparse(node) == "torch.load":
                yield Breach(source.path, node.lineno, "torch.load runs code from data; it is never used")
            if isinstance(node, ast.keyword) and node.arg in {"trust_remote_code", "allow_pickle"}:
                is_refused = isinstance(node.value, ast.Constant) and node.value.value is False
                if not is_refused:
                    yield Breach(source.path, node.value.lineno, f"{node.arg} must be False or left out")


def length_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Functions that are too long. A function's docstring does not count."""
    for source in sources:
        for node in _nodes_of(source):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                docstring = node.body[0].end_lineno - node.body[0].lineno + 1 if ast.get_docstring(node) else 0
                lines = (node.end_lineno or node.lineno) - node.lineno + 1 - docstring
                if lines > MAX_FUNCTION_LINES:
                    sentence = f"{node.name} has {lines} lines; at most {MAX_FUNCTION_LINES} are allowed"
                    yield Breach(source.path, node.lineno, sentence)


def docstring_breaches(sources: Iterable[Source]) -> Iterator[Breach]:
    """Yield the files without a module docstring."""
    for source in sources:
        if not ast.get_docstring(source.tree):
            yield Breach(source.path, 1, "the file does not open with a docstring that says what it is")


def _matches(path: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(path, pattern) for pattern in patterns)


def _story(chain: Sequence[Import]) -> str:
    steps = [chain[0].name, *(f"{step.name} ({step.path}:{step.line})" for step in chain[1:])]
    return " > ".join(steps)
