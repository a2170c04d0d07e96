"""`raflora verify` on logs that were tampered with, torn by a crash, copied through Windows, or never signed."""

import json
import shutil
import time
from base64 import b64encode
from hashlib import sha256
from pathlib import Path

import pytest

from raflora.cli.admin.authority import open_authority
from raflora.cli.evidence.verify import Receipts, _differences
from raflora.cli.main import main
from raflora.common.auth.certificates import new_key, private_key, sign_content
from raflora.common.auth.chained_log import _signed_content, lines_of
from raflora.common.auth.identity import Role
from raflora.coordinator.identity.authority import CERTIFICATE_FILE, KEY_FILE, load_authority, new_authority
from raflora.worker.site_state import egress

OLD = {"attempt": 1, "digest": "0" * 64, "kind": "update", "metrics": {}, "round": 1, "size_bytes": 1, "words": ""}


def identity(folder):
    authority = new_authority("federation", time.time)
    (folder / "authority").mkdir()
    (folder / "authority" / CERTIFICATE_FILE).write_bytes(authority.certificate)
    (folder / "authority" / KEY_FILE).write_bytes(authority.key)
    (folder / "authority/address").write_text("localhost:7070")
    open_authority(folder).write_identity("ada", Role.OBSERVER, 1, folder / "identity")
    return tuple((folder / "identity" / name).read_bytes() for name in ("certificate.pem", "key.pem"))


def write(folder, rounds, tls_credentials):
    for number in rounds:
        entry = egress.EgressEntry(
            "update", number, 1, f"{number:064x}"[::-1], report={"sums": (0.1, 2.0), "é": {1: 2}}
        )
        egress.record(folder, entry, time="2026-01-01T00:00:00+00:00", signer=tls_credentials)


@pytest.fixture
def log(tmp_path):
    write(tmp_path, range(1, 6), identity(tmp_path))
    return tmp_path / egress.REPORT


def verdict(capsys, log):
    code = main(["verify", str(log), "--format", "json"])
    report = json.loads(capsys.readouterr().out)
    assert code == (report["verdict"] == "failed")
    return report["problems"][0] if report["problems"] else report["verdict"]


def without(line, *keys):
    return json.dumps({key: value for key, value in json.loads(line).items() if key not in keys})


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda lines: lines, "verified"),
        (lambda lines: ["\ufeff" + lines[0] + "\r", *(line + "\r" for line in lines[1:])], "verified"),
        (lambda lines: [*lines[:2], lines[2].replace("0.1", "0.2"), *lines[3:]], "line 3 was changed"),
        (lambda lines: [*lines[:4], lines[4].replace("0.1", "0.2")], "line 5 was changed"),
        (lambda lines: lines[1:], "line 1 does not follow"),
        (lambda lines: [*lines[:2], *lines[3:]], "line 3 does not follow"),
        (lambda lines: [lines[0], lines[2], lines[1], *lines[3:]], "line 2 does not follow"),
        (lambda lines: [*lines[:2], lines[2][:40], *lines[3:]], "line 4 does not follow"),
        (lambda lines: [*lines[:4], without(lines[4], "signature")], "line 5 is not signed"),
        (lambda lines: [*lines, json.dumps(OLD)], "line 6 is not signed"),
        (lambda lines: [without(line, "signature", "previous") for line in lines], "unsigned"),
    ],
)
def test_the_first_entry_that_is_wrong_is_named(log, capsys, change, expected):
    log.write_bytes("".join(f"{line}\n" for line in change(log.read_text().splitlines())).encode())
    assert verdict(capsys, log).startswith(expected)


def test_no_changed_byte_goes_unnoticed(log):
    content = log.read_bytes()
    for place in range(0, content.rindex(b"\n", 0, -1), 7):
        changed = content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :]
        assert any(line.problem for line in lines_of(changed)), place


def test_a_log_signed_under_another_ca_fails(log, tmp_path, capsys):
    (other := tmp_path / "other").mkdir()
    write(other, [1], identity(other))
    shutil.copy(other / egress.REPORT, log)
    assert "not issued by this federation's CA" in verdict(capsys, log)
    log.write_text(json.dumps({**OLD, "certificate": json.loads(log.read_text())["certificate"]}) + "\n")
    entry = {**OLD, "previous": sha256(log.read_bytes()).hexdigest()}
    signature = sign_content((other / "identity/key.pem").read_bytes(), _signed_content(entry))
    log.write_text(log.read_text() + json.dumps({**entry, "signature": b64encode(signature).decode()}) + "\n")
    assert "not issued by this federation's CA" in verdict(capsys, log)


def test_each_change_of_key_is_reported_but_a_renewal_is_not(log, tmp_path, capsys):
    authority = load_authority(tmp_path / "authority", time.time)
    own_key = (tmp_path / "identity/key.pem").read_bytes()
    other_key = new_key()
    first = next(lines_of(log.read_bytes())).signer

    def signer(key):
        return authority.issue(first.subject, private_key(key).public_key(), 3600), key

    write(tmp_path, [6], signer(own_key))
    assert verdict(capsys, log) == "verified"
    write(tmp_path, [7, 8], signer(other_key))
    write(tmp_path, [9], signer(own_key))
    assert main(["verify", str(log), "--format", "json"]) == 0
    report = json.loads(capsys.readouterr().out)
    there, back = report["key_changes"]
    assert (report["verdict"], there["line"], back["line"]) == ("key changed", 7, 9)
    assert first.key_digest == there["old_key"] == back["new_key"] != there["new_key"] == back["old_key"]
    main(["verify", str(log)])
    said = capsys.readouterr().out
    assert f"key changed: line 7 (2026-01-01T00:00:00+00:00) is signed with the key {there['new_key']}" in said
    assert "\nline 9 " in said
    assert "verified" not in said


def test_old_and_torn_lines_stay_readable_and_are_sealed_by_the_next_entry(tmp_path, capsys):
    log = tmp_path / egress.REPORT
    tls_credentials = identity(tmp_path)
    log.write_text(json.dumps(OLD) + "\n")
    assert verdict(capsys, log) == "unsigned"
    write(tmp_path, [2], tls_credentials)
    log.write_bytes(log.read_bytes() + b'{"attempt": 1, "dig')
    write(tmp_path, [3], tls_credentials)
    assert (verdict(capsys, log), len(egress.read_entries(tmp_path)[0])) == ("unsigned", 3)
    log.write_text(log.read_text().replace('"size_bytes": 1,', '"size_bytes": 2,'))
    assert verdict(capsys, log).startswith("line 2 does not follow")


@pytest.mark.parametrize(
    ("received", "evaluated", "expected"),
    [
        ({}, [], []),
        ({3: None}, [], ["line 3 was never received"]),
        ({2: "f" * 16}, [], ["line 2 was changed"]),
        ({6: "f" * 16}, [], ["an entry was removed: it has an update of round 6"]),
        ({}, [5], ["an entry was removed: it has an evaluation of round 5"]),
    ],
)
def test_a_log_is_compared_with_what_was_received(log, received, evaluated, expected):
    updates = {number: f"{number}".ljust(16, "0") for number in range(1, 6)} | received
    receipts = Receipts("it", {number: each for number, each in updates.items() if each}, range(1, 7), evaluated)
    found = [words for _, words in _differences(list(lines_of(log.read_bytes())), receipts)]
    assert [words[: len(start)] for words, start in zip(found, expected, strict=True)] == expected


def test_a_changed_action_log_is_reported(tmp_path, capsys):
    identity(tmp_path)
    for arguments in (
        ["site", "add", "clinic"],
        ["site", "revoke", "clinic"],
        ["access", "revoke", "ada"],
        ["access", "log"],
    ):
        assert main([*arguments, "--folder", str(tmp_path)]) == 0
    assert "site revoke clinic" in capsys.readouterr().out
    file = Path(tmp_path, "authority/actions.jsonl")
    file.write_text(file.read_text().replace("revoke clinic", "revoke other"))
    assert main(["access", "log", "--folder", str(tmp_path)]) == 1
    assert "line 3 does not follow" in capsys.readouterr().err
