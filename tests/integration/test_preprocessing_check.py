"""If the tokenizers of two sites differ, the operator and the site are warned, and no site is rejected."""

from pathlib import Path

from coordinators import BASE_MODEL, SPEC, clients_of, config_of, observing, serving

from raflora.common.version import PROTOCOL
from raflora.worker.agent.messages import JoinDetails, RankProfile


async def test_a_site_that_joins_with_another_tokenizer_is_warned(tmp_path: Path) -> None:
    ranks = {"ada": 4, "bob": 4, "cleo": 4}
    warnings = []
    async with serving(config_of(tmp_path, rounds__min_clients=4)) as address, clients_of(address, ranks) as clients:
        for client, digest in zip(clients, ("1", "2", ""), strict=True):
            reading = {"tokenizer": digest} if digest else {}
            enrolment = JoinDetails(PROTOCOL, RankProfile(4, "cpu", 0, 10), BASE_MODEL, SPEC, reading)
            warnings.append(" ".join((await client.rpc.join(enrolment)).warnings))
        async with observing(address) as observer:
            told = (await observer.see()).warnings
    assert warnings[0] == warnings[2] == ""
    assert warnings[1].startswith("this site's tokenizer differs from that of ada: every site")
    assert [each for each in told if each.startswith("the tokenizer of bob differs from that of ada: ")]
