"""Real federations on conversations that become several examples, or that the chat template cannot render."""

import asyncio
import json
from pathlib import Path

import pytest
from chat_families import ASK_AGAIN, FAMILIES, KINDS, TELL, TELL_AGAIN, turn
from coordinators import serving
from gguf_servers import free_port
from masking_sites import stored
from tiny_models import tiny_llama

from raflora.cli.joining.join import JoinOptions, ensure_settings
from raflora.cli.main import main
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError
from raflora.coordinator.config import CoordinatorConfig
from raflora.worker.agent.personalization.history import read_history
from raflora.worker.agent.privacy.ledger import entries_in
from raflora.worker.agent.run import work
from raflora.worker.config import WorkerConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
CHATS = [{"messages": [turn("user", f"case {n}"), TELL, ASK_AGAIN, TELL_AGAIN]} for n in range(24)]
BUDGET = ("policy.privacy.epsilon=8", 'policy.privacy.num_examples="exact"')


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def founded(family):
    FAMILIES[family].tokenizer().save_pretrained(tiny_llama(Path("model"), layers=1, longest=512))
    command = ["init", "fed", "--model", "model", "--name", "localhost", "--port", str(free_port())]
    assert await asyncio.to_thread(main, [*command, "--no-secure-aggregation"]) == 0
    short = ("rounds.num_rounds=1", "training.batch_size=4", "training.local_epochs=1", "training.local_steps=0")
    return settings_of(CoordinatorConfig, Path("fed/federation.toml"), overrides=short)


def written(name, records):
    path = Path(f"{name}.jsonl").absolute()
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


async def joined(capsys, name, records, settings=()):
    capsys.readouterr()
    assert await asyncio.to_thread(main, ["site", "add", name, "--folder", "fed"]) == 0
    joining = JoinOptions(capsys.readouterr().out.strip(), written(name, records), "model", rank=2, yes=True)
    test = f"data.test={json.dumps(str(written('test', [KINDS['Two answers, system prompt']] * 12)))}"
    return settings_of(WorkerConfig, await ensure_settings(joining, ('home="off"', test, *settings)))


@pytest.mark.nightly
async def test_weights_steps_and_the_privacy_budget_count_conversations(capsys):
    config = await founded("Qwen3")
    async with serving(config):
        plain = await joined(capsys, "a", CHATS)
        assert "24 of 24 training records: answers become separate examples" in capsys.readouterr().out
        private = await joined(capsys, "b", CHATS, BUDGET)
        await asyncio.gather(work(plain), work(private))
    assert [each.update.num_examples for each in stored(config).history[0].contributions] == [24, 24]
    assert read_history(plain.state_dir).plans[1].local_steps == 6
    (spent,) = entries_in(private.state_dir)
    assert (spent.num_examples, spent.sampling_rate, spent.steps) == (24, 4 / 24, 6)


async def test_a_tool_call_that_the_template_cannot_render_is_refused_before_consent(capsys):
    async with serving(await founded("Llama 3")):
        with pytest.raises(ConfigError, match=r"line 25: message 2 has tool_calls, .* not render; remove such records"):
            await joined(capsys, "a", [*CHATS, KINDS["Tool call"]])
    assert "uploads" not in capsys.readouterr().out


async def test_a_model_without_a_chat_template_is_refused_before_consent(capsys, tmp_path):
    config = await founded("Llama 3")
    (tmp_path / "model/chat_template.jinja").unlink()
    async with serving(config):
        with pytest.raises(ConfigError, match="no chat template"):
            await joined(capsys, "a", CHATS)
    assert "uploads" not in capsys.readouterr().out
    assert not (tmp_path / "a.toml").exists()
