"""A finished site, months later: its model stays its model, and answers everywhere as in training."""

import asyncio
import io
import json
import os
import re
import shlex
import shutil
from contextlib import chdir, redirect_stderr, redirect_stdout
from hashlib import sha256
from pathlib import Path
from unittest.mock import patch

import pytest
from coordinators import serving
from gguf_servers import free_port, llama_server, request
from published_models import save_published
from tiny_models import CHAT_TEMPLATE, FOREIGN_END, FOREIGN_TEMPLATE
from transformers import pipeline

import raflora
from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.run.worker import _settings_in
from raflora.cli.support.roles import settings_of
from raflora.cli.support.site_settings import settings_for
from raflora.common.settings_paths import located_in_state
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.personalization.data_digest import digests_of
from raflora.worker.agent.personalization.on_demand import personalize_again
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
SYSTEM = 'You answer for Zürich\'s "night" ward.\nBe brief.'
TOOLS = [{"type": "function", "function": {"name": "page", "description": "", "parameters": {"type": "object"}}}]
TEMPLATE = FOREIGN_TEMPLATE.replace(
    "{{ bos_token }}",
    "{{ bos_token }}{{ strftime_now('%Y') }}{% for t in tools or [] %}{{ t.function.name }}{% endfor %}",
)
QUESTIONS = ["6 one", "7 two", "8 one"]
ANSWERS = ["x", "y", "x"]
SETTINGS = (
    *("rounds.num_rounds=1", "rounds.min_clients=1", "rounds.quorum=1", "adapter.global_rank=8"),
    *("training.local_steps=40", "training.learning_rate=3e-3", "evaluation.scored_answers=0"),
    "training.batch_size=4",
    "evaluation.min_delta=99",  # no later round beats the first
)


def run(*arguments, code=0):
    # An export sets a variable with which no later trainer could be forked.
    with patch.dict(os.environ), redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as err:
        assert main(list(arguments)) == code, err.getvalue()
    return out.getvalue(), err.getvalue()


def as_json(*arguments):
    return json.loads(run(*arguments, "--format=json")[0])


def write_records(path, numbers, answers=ANSWERS, *, earlier=()):
    def record(number):
        question = f"{number} {('one', 'two')[number % 2]}"
        turns = ("system", SYSTEM), *earlier, ("user", question), ("assistant", answers[number % 2])
        return {"messages": [{"role": role, "content": content} for role, content in turns], "tools": TOOLS}

    Path(path).write_text("".join(json.dumps(record(number)) + "\n" for number in numbers))


def files_of(folder):
    return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


async def join(name):
    token, _ = await asyncio.to_thread(run, "site", "add", name, "--folder", "fed")
    joining = JoinOptions(token.strip(), Path("train.jsonl"), "models/base", rank=8, yes=True)
    own = "compared_prompts=0", "data.test=test.jsonl", "policy.max_new_tokens=8", "home=afterwards"
    await work(settings_of(WorkerConfig, await ensure_settings(joining, own)))


def coordinator(folder):
    return serving(settings_of(CoordinatorConfig, Path(folder, "federation.toml"), overrides=SETTINGS))


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    async def federate():
        async with coordinator("fed"):
            await join("a")

    folder = tmp_path_factory.mktemp("first")
    with chdir(folder):
        base = save_published(Path("models/base"), "llama", initializer_range=0.2)
        (base / "chat_template.jinja").write_text(TEMPLATE)
        write_records("contrary.jsonl", range(2), ["y", "x"])  # so that the local pass has something left to learn
        write_records("train.jsonl", range(16))
        Path("train.jsonl").write_text(Path("train.jsonl").read_text() + Path("contrary.jsonl").read_text())
        write_records("test.jsonl", range(100, 109))
        run(
            "init",
            "fed",
            "--model",
            "models/base",
            "--name=localhost",
            f"--port={free_port()}",
            "--no-secure-aggregation",
        )
        asyncio.run(federate())
    return folder.rename(folder.with_name("archived"))


@pytest.fixture(autouse=True)
def _moved(finished, tmp_path, monkeypatch):
    """The folder is now `site`, its first place is gone, and no command runs inside it."""
    shutil.copytree(finished, tmp_path / "site")
    monkeypatch.chdir(tmp_path)


def change_the_base_folder():
    Path("site/models/base/chat_template.jinja").write_text("New! " + CHAT_TEMPLATE)
    decoding = {"do_sample": True, "temperature": 9.0, "repetition_penalty": 9.0, "eos_token_id": list(range(400))}
    Path("site/models/base/generation_config.json").write_text(json.dumps(decoding))


def predicted(folder, **options):
    return [each.text for each in raflora.load(folder, max_new_tokens=8, **options).predict(QUESTIONS)]


def prompt_of(question):
    return f"<s>2024page<|system|>{SYSTEM}{FOREIGN_END}<|user|>{question}{FOREIGN_END}<|assistant|>"


def by_printed_code(export):
    scope = {}
    exec("\n".join(export["load"]), scope)  # noqa: S102
    for question in QUESTIONS:
        given = scope["encode"](question)
        assert scope["tokenizer"].decode(given["input_ids"][0]) == prompt_of(question)
        written = scope["model"].generate(**given)[0, given["input_ids"].shape[1] :]
        yield scope["tokenizer"].decode(written, skip_special_tokens=True)


def printed(export, program):
    return shlex.split(next(line for line in export["serve"] if line.startswith(program)))


def by_printed_request(port, export):
    for question in QUESTIONS:
        body = json.loads(printed(export, "curl")[-1])
        body["messages"][-1]["content"] = question
        assert request(port, "/apply-template", body)["prompt"].removeprefix("<s>") == prompt_of(question)[3:]
        yield request(port, "/v1/chat/completions", body)["choices"][0]["message"]["content"]


@pytest.mark.parametrize("has_server", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_every_way_of_asking_gives_the_answers_of_training(has_server, monkeypatch):
    change_the_base_folder()
    vllm = as_json("export", "vllm", "--from", "site/a", "--for", "vllm")
    merged = as_json("export", "merged", "--from", "site/a", "--merged")
    gguf = as_json("export", "gguf", "--from", "site/a", "--for", "llama.cpp", "--with-base")
    monkeypatch.setattr("sys.stdin", io.StringIO("\n".join(QUESTIONS)))
    chatted, notes = run("chat", "site/a", "--format=json")
    stock = pipeline("text-generation", "merged", device="cpu")
    bare = [[{"role": "user", "content": question}] for question in QUESTIONS]
    found = {
        "predict": predicted("site/a"),
        "chat": [json.loads(line)["text"] for line in chatted.splitlines()],
        "code": list(by_printed_code(vllm)),
        "merged": predicted("merged"),
        "merged code": list(by_printed_code(merged)),
        "pipeline": [stock(each)[0]["generated_text"][-1]["content"] for each in bare],
    }
    if has_server:
        with llama_server(printed(gguf, "llama-server")) as port:
            found["llama.cpp"] = list(by_printed_request(port, gguf))
            found["the request for vLLM"] = list(by_printed_request(port, vllm))
    assert found == dict.fromkeys(found, ANSWERS)
    assert "trained on single questions" in notes
    assert stock.tokenizer.apply_chat_template(bare[0], tokenize=False, add_generation_prompt=True) == prompt_of(
        QUESTIONS[0]
    )
    assert json.loads(printed(vllm, "curl")[-1])["stop_token_ids"][:2] == [1, 3]
    for part in (SYSTEM, "2024page", f'stop "{FOREIGN_END}"', "temperature 0", "top_k 1"):
        assert part in Path("gguf/Modelfile").read_text()


def test_the_system_message_reaches_neither_this_coordinator_nor_the_sites_of_a_warm_start():
    assert "have passed no test" in run("init", "next", "--from-adapter", "site/a", code=1)[1]
    run("init", "next", "--from-adapter", "site/a", "--accept=untested")
    assert settings_of(CoordinatorConfig, Path("next/federation.toml")).adapter.initial == Path("site/a/home").resolve()
    files = [*Path("site/fed").rglob("*"), *Path("next").rglob("*"), Path("site/a/home/chat_template.jinja")]
    assert not [path for path in files if path.is_file() and b"Be brief" in path.read_bytes()]


def test_scoring_counts_every_answer_and_changes_nothing():
    model = files_of("site/a/home")
    change_the_base_folder()
    write_records("more.jsonl", range(200, 212), ["unknown"] * 2, earlier=[("user", "7 two"), ("assistant", "y")])
    gain = as_json("personalize", "--config", "site/a.toml", "--set", "data.test=more.jsonl")
    assert (gain["num_records"], gain[gain["kept"]]) == (8, 0.5)
    assert files_of("site/a/home") == model
    report = as_json("predict", "site/a", "more.jsonl", "--out", "out.jsonl", "--max-new-tokens=8")["report"]
    assert report["metrics"]["wholly_right"]["value"] == report["baseline"]["wholly_right"] == 0.5


def test_changed_sources_are_named_and_the_model_stays_until_its_successor_is_complete():
    Path("site/a/home/notes.txt").write_text("approved")
    model = files_of("site/a/home")
    assert "changes" not in as_json("personalize", "site/a")
    write_records("site/train.jsonl", range(20))
    settings = Path("site/a.toml")
    settings.write_text(settings.read_text().replace("[data]", '[data]\nsystem_message = "Hi."'))
    assert as_json("personalize", "site/a")["changes"] == ["the training data", "data.system_message"]
    assert "--again" in run("export", "out", "--from", "site/a")[1]
    change_the_base_folder()
    obstacle = Path("site/a/.home-next")
    obstacle.touch()  # the new model is trained, but cannot be written
    with pytest.raises(FileExistsError):
        asyncio.run(personalize_again(Path("site/a").absolute(), settings_of(WorkerConfig, settings), lambda _: None))
    obstacle.unlink()
    assert files_of("site/a/home") == model
    assert "changes" not in as_json("personalize", "site/a", "--again")
    new = files_of("site/a/home")
    assert json.loads(new["raflora.json"])["asked"]["system_message"] == "Hi."
    assert json.loads(new["raflora.json"])["answer_ends"] == json.loads(model["raflora.json"])["answer_ends"]
    assert new["notes.txt"] == b"approved"


def test_a_model_from_before_an_opt_out_is_not_exported():
    Path("site/opt-outs.txt").write_text("7\n")
    settings = Path("site/a.toml")
    settings.write_text(settings.read_text().replace("[data]", '[data]\nopt_out = "opt-outs.txt"'))
    for source in ("site/a", "site/a/home", "site/a/adapter"):
        assert "the list of opt-outs has changed" in run("export", "out", "--from", source, code=1)[1]
    run("export", "out", "--from", "site/a", "--accept=withdrawn")
    sources = json.loads(Path("site/a/home/sources.json").read_text())
    sources["digests"]["train"] = digests_of(settings_for(Path("site/a")).config.data).train  # as after --again
    Path("site/a/home/sources.json").write_text(json.dumps(sources))
    assert "home may hold a person who is now listed" in run("export", "new", "--from", "site/a", code=1)[1]
    shutil.rmtree("site/a/home")
    assert "site/a/adapter may hold a person" in run("export", "copy", "--from", "site/a", code=1)[1].replace(
        f"{Path.cwd()}/", ""
    )


def test_again_trains_on_the_data_of_settings_that_are_elsewhere():
    write_records("site/corrected.jsonl", range(20, 40))
    settings = Path("site/a.toml").rename("worker.toml")
    settings.write_text(settings.read_text().replace("train.jsonl", "corrected.jsonl"))
    with chdir("site"):
        _settings_in(Path("../worker.toml"), ())  # as the worker does at its start
    assert "the training data" in as_json("personalize", "site/a")["changes"]
    assert "worker.toml" in run("personalize", "site/a", "--again")[1]
    assert json.loads(Path("site/a/home/sources.json").read_text())["settings"]["data"]["train"].endswith(
        "corrected.jsonl"
    )
    for path in (settings, Path("site/a/settings-source.json")):
        path.unlink()
    assert "pass today's with --config" in run("personalize", "site/a", "--again", code=2)[1]


def test_the_operators_export_says_that_the_score_needs_the_system_message_and_tools():
    async def exported():
        async with coordinator("site/fed"):
            return await asyncio.to_thread(as_json, "export", "out", "--identity", "site/fed/operator")

    export = asyncio.run(exported())
    assert any("their system messages and tools, which this export lacks" in each for each in export["warnings"])
    assert "their system messages and tools" in Path("out/README.md").read_text()
    assert "prompt_parts 'system_message tools'" in Path("site/a/egress.jsonl").read_text()


def test_a_crash_between_the_renames_or_a_deleted_work_folder_leaves_a_model():
    shutil.rmtree("site/a/home-work")
    assert as_json("personalize", "site/a")["num_records"] == 6
    Path("site/a/home").rename("site/a/.home-replaced")
    assert "using site/a/.home-replaced" in run("export", "out", "--from", "site/a", "--merged")[1]


def test_another_or_a_missing_base_model_is_refused():
    model = files_of("site/a/home")
    save_published(Path("site/models/base"), "llama", initializer_range=0.3)
    assert "have changed" in run("personalize", "site/a", "--again", code=2)[1]
    shutil.rmtree("site/models")
    assert "neither a local folder nor" in run("chat", "site/a", code=2)[1]
    assert files_of("site/a/home") == model


def test_a_changed_tokenizer_is_reported():
    file = Path("site/models/base/tokenizer_config.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"eos_token": "<pad>"}))
    with pytest.warns(UserWarning, match="tokenizer has changed"):
        predicted("site/a")


def test_an_audit_tests_the_global_adapter_and_the_model_of_the_site():
    report = run("audit", "site/a", "--format=json", code=1)[0]
    for folder, name in (("adapter", "the global adapter"), ("home", "this site's own model")):
        weights = sha256(files_of(f"site/a/{folder}")["adapter_model.safetensors"]).hexdigest()
        assert re.search(f"{name} of round [0-9]+, SHA-256 {weights}", report)


def test_an_audit_tests_the_same_weights_once():
    shutil.copy("site/a/adapter/adapter_model.safetensors", "site/a/home")
    assert run("audit", "site/a", "--format=json", code=1)[0].count("SHA-256") == 1


def test_a_moved_folder_finds_the_data_that_it_joined_with_by_a_full_path():
    settings = Path("site/a.toml")
    settings.write_text(settings.read_text().replace('"train.jsonl"', json.dumps(os.path.abspath("site/train.jsonl"))))
    with chdir("site"):
        _settings_in(Path("a.toml"), ())
    for old, new in (("site", "moved"), ("moved", "again")):
        Path(old).rename(new)
        expected = os.path.abspath(f"{new}/train.jsonl")
        assert settings_for(Path(new, "a")).config.data.train == expected
        with chdir(new):
            assert {_settings_in(Path("a.toml"), ()).data.train for _ in range(2)} == {expected}


def test_a_copied_folder_uses_its_own_files(tmp_path):
    stored = {"state_dir": str(tmp_path / "site/a"), "data": {"train": str(tmp_path / "site/train.jsonl")}}
    shutil.copytree("site", "copy")
    assert located_in_state(stored, Path("copy/a"))["data"] == {"train": str(tmp_path / "copy/train.jsonl")}


async def test_a_round_that_does_not_improve_leaves_the_model_and_a_late_site_gets_one():
    model = files_of("site/a/home")
    operator = "--identity", "site/fed/operator"
    async with coordinator("site/fed"):
        await asyncio.to_thread(run, "set", "rounds.num_rounds=2", "training.local_steps=1", *operator)
        await work(settings_of(WorkerConfig, Path("site/a.toml")))
        with chdir("site"):
            await join("late")
        change_the_base_folder()
        export = await asyncio.to_thread(as_json, "export", "shared", "--best", "--worker=site/a.toml", *operator)
    assert list(by_printed_code(export)) == ANSWERS
    assert files_of("site/a/home") == model
    for name in ("a", "late"):
        _, notes = await asyncio.to_thread(run, "export", name, "--from", f"site/{name}")
        assert f"using site/{name}/home" in notes
        assert "warning" not in notes
