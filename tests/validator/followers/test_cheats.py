"""A follower reports a leader that cheats, and only the leader's own signatures convince the check of the evidence."""

import json
import shlex
import shutil
from dataclasses import replace

import msgspec
import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.errors import MinerFault, Reason, UsageError
from fedgpt2.protocol.following import Report, RunStatement
from fedgpt2.protocol.messages import Envelope, decode, encode
from fedgpt2.validator import leader_role

from .stage import SMALL, VALIDATORS, follower, leader, models_of, settings

LONG = pytest.mark.slow(ci=False)
LAN = {"codec.gradient": "int4", "codec.update": "int4"}


def longer_step(patch, lead):
    step = lead.ctx.training.step
    patch.setattr(lead.ctx.training, "step", lambda lr: step(1.05 * lr))


def one_row(patch, lead):
    step = lead.ctx.training.step

    def changed(lr):
        lead.ctx.training.weights.views["wpe.weight"][3] += 3 * lr
        step(lr)

    patch.setattr(lead.ctx.training, "step", changed)


def other_rate(patch, lead):
    patch.setattr(leader_role, "server_rate", lambda *_: 0.021)


def hidden_moment(patch, lead):
    """What miners get is right, but one token will take huge steps later."""
    step = lead.ctx.training.step

    def changed(lr):
        step(lr)
        lead.ctx.training.optimizer.tensors()["embedding_50257x8.momentum"][0, 262] += 1.0

    patch.setattr(lead.ctx.training, "step", changed)
    lead.ctx.listener.ask_for_checkpoint(VALIDATORS[2].hotkey)


def false_refusal(patch, lead):
    admit = leader_role.admit

    def refusing(*arguments, **more):
        *others, last = admit(*arguments, **more)
        return [*others, replace(last, gradient=None, failure=MinerFault(Reason.NORM_BOUND))]

    patch.setattr(leader_role, "admit", refusing)


def invented_answer(patch, lead):
    keep = lead.ctx.listener.received

    def forging(received):
        received[0].traffic.answer = VALIDATORS[0].seal_text("contribution", received[0].traffic.answer.payload)
        keep(received)

    patch.setattr(lead.ctx.listener, "received", forging)


async def cheated(folder, cheat, kind=()):
    """Cheat in round 2; returns the follower's reports, its line about the first, and the folder of that."""
    config = settings(folder / "a", **SMALL | dict(kind))
    async with leader(config) as lead, follower(settings(folder / "b"), lead.address) as following:
        await lead.rounds(1, following)
        with pytest.MonkeyPatch.context() as patch:
            cheat(patch, lead)
            await lead.rounds(1)
        await following.says("PROOF")
        if cheat is invented_answer:  # the follower joins again after that round
            lead.ctx.listener.ask_for_checkpoint(VALIDATORS[2].hotkey)
            await lead.rounds(1)
            await following.says("following", 2)
        await lead.rounds(1, following)
        reports = (await following.end()).reports
    assert models_of(folder / "b") == models_of(folder / "a")
    line = next(line for line in following.seen.lines if line.startswith("PROOF"))
    return reports, line, next((folder / "b" / "evidence").iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cheat", "kind", "charge"),
    [
        pytest.param(longer_step, LAN, "wrong_step", marks=LONG),
        (false_refusal, {}, "left_out"),
        pytest.param(longer_step, {"codec.state": "bf16"}, "wrong_step", marks=LONG),
        pytest.param(other_rate, {}, "wrong_step", marks=LONG),
        pytest.param(hidden_moment, {}, "wrong_step", marks=LONG),
        pytest.param(invented_answer, {}, "wrong_step", marks=LONG),
    ],
)
async def test_a_cheat_is_proven_in_its_round_and_the_follower_goes_on(tmp_path, cheat, kind, charge):
    reports, _, folder = await cheated(tmp_path, cheat, kind)
    assert [(report.round, report.charge, report.proof) for report in reports] == [(2, charge, True)]
    moved = shutil.move(folder, tmp_path / "sent")
    for name in "ab":
        shutil.rmtree(tmp_path / name)
    verdict = fedgpt2.check_evidence(moved)
    assert (verdict.result, verdict.leader, verdict.round) == ("proven", VALIDATORS[0].hotkey, 2)


def changed_report(source, target, change):
    """Copy evidence, with a report that its follower has changed and signed again."""
    shutil.copytree(source, target)
    envelope = msgspec.json.decode((source / "report.json").read_bytes(), type=Envelope)
    report = msgspec.json.decode(envelope.payload, type=Report)
    (target / "report.json").write_bytes(
        encode(VALIDATORS[1].seal("report", msgspec.structs.replace(report, **change(report))))
    )
    return target


@pytest.mark.slow
async def test_a_follower_cannot_frame_a_leader(tmp_path, capsys):
    _, line, folder = await cheated(tmp_path, one_row)
    command = shlex.split(line.partition("check it with: fedgpt2 ")[2])
    assert main(command) == 0
    assert "proven: after its step, wpe.weight" in capsys.readouterr().out

    def forged(report):
        *others, last = report.messages
        return {"messages": (*others, VALIDATORS[1].seal_text("round", last.payload))}

    changes = {
        "an honest round": lambda report: {"round": 1, "messages": report.messages[:-1]},
        "a round skipped": lambda report: {"messages": (*report.messages[:2], report.messages[-1])},
        "another leader": lambda report: {"leader": VALIDATORS[2].hotkey},
        "another charge": lambda report: {"charge": "left_out"},
        "one record twice": lambda report: {"charge": "two_records", "messages": report.messages[-1:] * 2},
        "its own signature": forged,
    }
    for name, change in changes.items():
        assert fedgpt2.check_evidence(changed_report(folder, tmp_path / name, change)).result == "unfounded", name
    word = changed_report(folder, tmp_path / "word", lambda report: {"messages": report.messages[-1:]})
    assert main(["evidence", str(word), "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["result"] == "suspected"

    def of_another_protocol(report):
        run = msgspec.structs.replace(decode(report.messages[0].payload, RunStatement), protocol=1, package="0.1.2")
        return {"messages": (VALIDATORS[0].seal("run", run), *report.messages[1:])}

    with pytest.raises(UsageError, match=r"fedgpt2 0\.1\.2"):
        fedgpt2.check_evidence(changed_report(folder, tmp_path / "other", of_another_protocol))

    largest = max((folder / "blobs").iterdir(), key=lambda path: path.stat().st_size)
    largest.write_bytes(largest.read_bytes()[:-4] + b"\0\0\x80?")
    assert "was changed" in fedgpt2.check_evidence(folder).detail
    largest.unlink()
    assert "missing" in fedgpt2.check_evidence(folder).detail
    (folder / "report.json").write_text((folder / "report.json").read_text().replace("after its", "before its"))
    with pytest.raises(UsageError, match="changed"):
        fedgpt2.check_evidence(folder)
    with pytest.raises(UsageError, match="name a folder"):
        fedgpt2.check_evidence(tmp_path)
