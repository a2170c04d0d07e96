"""A figure that was withheld, never measured or discarded is not shown as if it were the adapter's."""

import asyncio
import json

from coordinators import clients_of, config_of, observing, serving

from raflora.cli.main import main
from raflora.cli.web.curves import curve_point
from raflora.cli.web.overview import build_overview
from raflora.common.lora.codec import digest_of
from raflora.v1 import admin_pb2
from raflora.worker.agent.messages import Blob, Evaluation, Update


async def shown(capsys, address, *words):
    capsys.readouterr()
    assert await asyncio.to_thread(main, [*words, "--coordinator", address]) == 0
    return capsys.readouterr().out


async def test_withheld_figures_are_missing_and_the_status_says_first_that_nothing_was_evaluated(tmp_path, capsys):
    config = config_of(tmp_path, rounds__min_clients=1, rounds__num_rounds=1, rounds__evaluate_every=1)
    async with serving(config) as address, observing(address) as observer, clients_of(address, {"ada": 2}) as (ada,):
        task = await ada.fetch_task()
        content = await ada.train(task)
        await ada.upload(task, content)
        await ada.rpc.submit_update(Update(task, Blob(digest_of(content), len(content)), 10, {}, 1.0))
        await ada.rpc.submit_evaluation(Evaluation(await ada.fetch_task(), 10, {}))
        status = await observer.finished()
        screen = await shown(capsys, address, "status")
        last = json.loads(await shown(capsys, address, "status", "--format", "json"))["last_round"]
        assert "warning: never evaluated" in await shown(capsys, address, "export", str(tmp_path / "out"))
    assert "Never evaluated" in screen.splitlines()[3]
    assert "loss -" in screen
    assert {last["train_loss"], last["eval_loss"], last["accuracy"], last["contributions"][0]["train_loss"]} == {None}
    assert {curve_point(status.last_round)[name] for name in ("train_loss", "loss", "score")} == {None}
    assert build_overview(status)["verdict"]["words"] == "Finished, but never evaluated"


async def test_after_a_rollback_the_score_is_that_of_the_restored_adapter(tmp_path, capsys):
    config = config_of(tmp_path, rounds__min_clients=1, rounds__num_rounds=3, rounds__evaluate_every=1)
    async with serving(config) as address, observing(address) as observer, clients_of(address, {"ada": 2}) as (ada,):
        for accuracy in (0.789, 0.85, 0.895):
            await ada.do(await ada.fetch_task())
            await ada.rpc.submit_evaluation(Evaluation(await ada.fetch_task(), 10, {"accuracy": accuracy}))
        await observer.admin.RollBack(admin_pb2.RollBackRequest(round=1))
        screen = await shown(capsys, address, "status")
        back = await observer.see()
        await observer.admin.RollBack(admin_pb2.RollBackRequest(round=2))
        forward = await observer.see()
    assert "accuracy 78.9 %" in screen
    assert "89.5" not in screen
    assert [build_overview(each)["discarded"] for each in (back, forward)] == [[(2, 3)], [(3, 3)]]
