"""Whether each of three clinics gets its own sign-off from one adapter: `python -m benchmarks.own_voice NEW-FOLDER`.

A real federation trains SmolLM2-135M-Instruct on synthetic chats. The clinics train on the same questions, and their
answers differ only in the sign-off. Each then answers its test questions with its copy of the adapter, with and without
its system message. The rank and the rounds are lowered so that this takes minutes on one CPU core.
"""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, chdir, contextmanager
from pathlib import Path

import raflora

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SIGN_OFFS = {clinic: f"Regards, {clinic.title()} Clinic" for clinic in ("north", "lake", "hill")}
ADVICE = {
    "a cough": "Drink warm tea.",
    "a fever": "Rest and drink water.",
    "a rash": "Keep the skin dry.",
    "a sprain": "Put ice on it.",
    "a headache": "Rest in a dark room.",
    "a burn": "Cool it with water.",
}
TRAINED = ("I have {}.", "What helps with {}?", "How do I treat {}?")
TESTED = {
    "north": ("My son has {}.", "Any advice for {}?"),
    "lake": ("My wife has {}.", "Any tips for {}?"),
    "hill": ("My father has {}.", "What is good for {}?"),
}
SETTINGS = (
    *("rounds.min_clients=3", "rounds.quorum=3", "rounds.num_rounds=6", "rounds.evaluate_every=6"),
    *("adapter.global_rank=16", "training.batch_size=4", "training.local_steps=3"),
)
COMMAND = (sys.executable, "-m", "raflora")


def main(folder: str) -> None:
    """Train, and print the status and each clinic's number of answers with its own sign-off."""
    Path(folder).mkdir(parents=True)
    with chdir(folder):
        train()
        for clinic, sign_off in SIGN_OFFS.items():
            questions = [form.format(ailment) for form in TESTED[clinic] for ailment in ADVICE]
            for title, data in (("with", {}), ("without", {"system_message": ""})):
                answers = raflora.load(f"{clinic}/adapter", data=data, max_new_tokens=20).predict(questions)
                own = sum(answer.text.endswith(sign_off) for answer in answers)
                print(f"{clinic}, {title} its system message: {own} of {len(answers)}; first: {answers[0].text!r}")


def train() -> None:
    """Run the federation in the current folder, with the commands that its users would type."""
    with socket.create_server(("localhost", 0)) as probe:
        port = probe.getsockname()[1]
    run(
        "init",
        "fed",
        "--federation=clinics",
        "--name=localhost",
        f"--port={port}",
        f"--model={MODEL}",
        "--no-secure-aggregation",
    )
    with ExitStack() as processes:
        processes.enter_context(started("coordinator", ("coordinator", "--config=fed/federation.toml"), SETTINGS))
        workers = []
        for clinic, rank in zip(SIGN_OFFS, (4, 8, 16), strict=True):
            run("site", "add", clinic, "--folder=fed", f"--out={clinic}.token")
            data = write_chats(clinic, "train", TRAINED)
            settings = (
                f"data.test={write_chats(clinic, 'test', TESTED[clinic])}",
                f"data.system_message=You answer for {clinic.title()} Clinic.",
                "home=off",
                "compared_prompts=0",
            )
            joining = ("worker", f"--join={clinic}.token", f"--data={data}", f"--rank={rank}", "--yes")
            workers.append(processes.enter_context(started(clinic, joining, settings)))
        if any(worker.wait(timeout=3600) for worker in workers):
            sys.exit("a worker has failed; see its log")
        run("status", "--identity=fed/operator", "--more")


def write_chats(clinic: str, split: str, forms: Sequence[str]) -> Path:
    """Write one record for each form of question and each ailment."""
    records = (
        {"prompt": form.format(ailment), "response": f"{advice} {SIGN_OFFS[clinic]}"}
        for form in forms
        for ailment, advice in ADVICE.items()
    )
    path = Path(f"{clinic}-{split}.jsonl")
    path.write_text("\n".join(map(json.dumps, records)))
    return path


def run(*arguments: str) -> None:
    """Run a command of raflora to its end."""
    subprocess.run([*COMMAND, *arguments], check=True)


@contextmanager
def started(name: str, arguments: Sequence[str], settings: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command of raflora in the background, with its output in NAME.log."""
    command = [*COMMAND, *arguments, *(f"--set={setting}" for setting in settings)]
    with Path(f"{name}.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            yield process
        finally:
            process.terminate()


if __name__ == "__main__":
    main(*sys.argv[1:])
