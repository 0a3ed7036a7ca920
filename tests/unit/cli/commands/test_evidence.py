"""``agentworld evidence check`` with bare equivocation evidence, as base64 or bytes, from a pipe or a file."""

import base64
import dataclasses
import json

import pytest
from typer.testing import CliRunner, Result

from agentworld_cli.app import FAILED, NOT_VERIFIED, app
from agentworld_cli.commands import evidence as evidence_commands
from agentworld_core.codec import encode
from agentworld_core.consensus.equivocation import build_evidence, evidence_id
from agentworld_core.consensus.height import draft_vote
from agentworld_core.ledger.audit_files import EvidenceFile
from agentworld_core.ledger.genesis import genesis_hash
from agentworld_core.messages import PRECOMMIT, Equivocation, Round
from agentworld_core.signing import sign
from tests.unit.core.consensus.test_evidence import GENESIS, proof
from tests.unit.node.material import signer

pytestmark = pytest.mark.quick


assert evidence_commands.evidence_app is not None, "importing it registers its commands"

KEY = signer("v1").public_key.hex()


def text(item: Equivocation | EvidenceFile) -> str:
    return base64.b64encode(encode(item)).decode()


def check(*words: object, stdin: str | bytes = "") -> Result:
    return CliRunner().invoke(app, ["evidence", "check", *map(str, words)], input=stdin)


def says(result: Result) -> str:
    return " ".join(result.output.split())


class TestWithPublicKey:
    def test_base64_evidence_is_verified_with_the_validator_key(self):
        result = check("-", "--public-key", KEY, "--output", "json", stdin=text(proof()))
        assert result.exit_code == 0, result.output
        facts = json.loads(result.output)
        assert (facts["validator"], facts["hash"], facts["epoch"]) == ("v1", evidence_id(proof()), 1)
        assert facts["world"] == "aurora", "its keys may sign for other worlds too"
        assert facts["keys"] == [signer("v1").key_id]
        assert "genesis" not in facts, "nothing is known of one"

    def test_file_may_hold_base64_wrapped_base64_or_bytes(self, tmp_path):
        file = tmp_path / "proof"
        whole = text(proof())
        for data in (whole.encode(), "\n".join([whole[:76], whole[76:], ""]).encode(), encode(proof())):
            file.write_bytes(data)
            assert check(file, "--public-key", KEY).exit_code == 0

    def test_bytes_are_read_from_standard_input(self):
        assert check("-", "--public-key", KEY, stdin=encode(proof())).exit_code == 0

    def test_evidence_signed_with_two_keys_needs_both(self):
        votes = [
            sign(
                draft_vote(
                    GENESIS.directory,
                    validator_id="v1",
                    height=5,
                    round_=Round(2, 1),
                    phase=PRECOMMIT,
                    block_hash=value,
                ),
                signer("v1", generation),
            )
            for generation, value in ((1, "a" * 64), (2, "b" * 64))
        ]
        both = text(build_evidence(*votes))
        second = signer("v1", 2).public_key.hex()
        assert check("-", "--public-key", KEY, "--public-key", second, stdin=both).exit_code == 0
        refused = check("-", "--public-key", KEY, stdin=both)
        assert refused.exit_code == NOT_VERIFIED
        assert signer("v1", 2).key_id in says(refused)

    @pytest.mark.parametrize(
        "item",
        [
            dataclasses.replace(proof(), first=dataclasses.replace(proof().first, height=6)),
            Equivocation(proof().first, proof().first),
            Equivocation(proof().second, proof().first),
            Equivocation(proof().first, proof(height=6).second),
        ],
    )
    def test_invalid_evidence_is_refused(self, item, text_snapshot):
        refused = check("-", "--public-key", KEY, stdin=text(item))
        assert (refused.exit_code, says(refused)) == (NOT_VERIFIED, text_snapshot)

    def test_key_of_another_validator_fails_verification(self):
        refused = check("-", "--public-key", signer("v2").public_key.hex(), stdin=text(proof()))
        assert refused.exit_code == NOT_VERIFIED
        assert signer("v1").key_id in says(refused)

    @pytest.mark.parametrize("key", ["", "xyz", "ab" * 31, "é" * 64])
    def test_malformed_public_key_is_refused(self, key):
        refused = check("-", "--public-key", key, stdin=text(proof()))
        assert (refused.exit_code, "--public-key" in says(refused)) == (FAILED, True)


class TestInvalidUsage:
    def test_bare_evidence_needs_a_public_key_or_a_source(self):
        refused = check("-", stdin=text(proof()))
        assert refused.exit_code == FAILED
        assert "--public-key" in says(refused)
        assert "--source" in says(refused)

    @pytest.mark.parametrize(
        ("words", "item"),
        [
            (["--public-key", KEY, "--source", "x"], proof()),
            (["--public-key", KEY, "--genesis-hash", genesis_hash(GENESIS)], proof()),
            (["--public-key", KEY], EvidenceFile(GENESIS, (), proof())),
            (["--source", "x"], EvidenceFile(GENESIS, (), proof())),
        ],
    )
    def test_conflicting_options_are_refused(self, words, item):
        refused = check("-", *words, stdin=text(item))
        assert (refused.exit_code, words[0] in says(refused)) == (FAILED, True)

    @pytest.mark.parametrize(
        "stdin",
        [
            pytest.param("", id="empty"),
            pytest.param("\n", id="blank"),
            pytest.param("error: array index out of bounds", id="text"),
            pytest.param(text(proof())[:-8], id="truncated"),
            pytest.param(text(proof())[:-3], id="broken-base64"),
            pytest.param(base64.b64encode(encode(GENESIS)), id="genesis-as-base64"),
            pytest.param(encode(GENESIS), id="genesis"),
            pytest.param(b"\xff\xfe", id="byte-order-mark"),
        ],
    )
    def test_input_that_is_not_evidence_is_reported(self, stdin, text_snapshot):
        refused = check("-", "--public-key", KEY, "-o", "json", stdin=stdin)
        error = json.loads(refused.stderr)["error"]
        assert (refused.exit_code, error["field"]) == (FAILED, "FILE")
        assert error["message"].partition(":")[0] == text_snapshot  # The cause may be a text of the standard library.


def test_evidence_file_is_read_from_a_pipe_as_base64_or_bytes():
    file = EvidenceFile(GENESIS, (), proof())
    for stdin in (text(file), text(file).encode("utf-16"), encode(file)):
        result = check("-", "--genesis-hash", genesis_hash(GENESIS), stdin=stdin)
        assert result.exit_code == 0, result.output
