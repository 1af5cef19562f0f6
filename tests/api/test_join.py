"""Whole runs that miners join by a link, and `fedgpt2 invite` while they go on."""

import asyncio
import json
import shlex
import socket
import time
from contextlib import ExitStack, closing, suppress

import pytest

import fedgpt2
from fedgpt2.api.background_loop import Background
from fedgpt2.api.settings import from_python
from fedgpt2.api.validator import serve_validator
from fedgpt2.cli.main import main
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.flags import replace_values
from fedgpt2.errors import FedGPT2Error, PortInUseError, SetupError
from fedgpt2.protocol.identity.invitation_links import split_link
from fedgpt2.setting_fields import auto
from tests.federation.federation import free_port
from tests.model.chat.templates import CHATML
from tests.model.pretrained.folders import bare_model
from tests.network.link.test_tls import Middle, answer_with, ordinary_context, strip
from tests.support.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("short_samples")


class Seen(fedgpt2.Observer):
    def __init__(self):
        self.lines, self.announced, self.rounds, self.names = [], [], [], {}

    def notice(self, line):
        self.lines.append(line)

    def announce(self, line):
        self.announced.append(line)

    def round_done(self, record):
        self.rounds.append(record)

    def named(self, hotkey, name):
        self.names[hotkey] = name

    def said(self, words):
        return any(words in line for line in self.lines)


def until(condition):
    end = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < end
        time.sleep(0.02)
    return result


class Party:
    """A validator with private text, and friends that have nothing but a link."""

    def __init__(self, folder, text, stack, capsys):
        self.folder, self.text, self.stack, self.capsys = folder, text, stack, capsys
        self.port, self.seen, self.friends = free_port(), Seen(), {}

    def host(self, rounds=0, share=False, model=(), default_port=False, **validator):
        settings = {
            "device": "cpu",
            "rounds": rounds,
            "validator": {"invite": True, "host": "127.0.0.1", "port": self.port, **validator},
            "wallet": {"path": self.folder / "wallets"},
            "model": {"preset": "1x1x4x16", **dict(model)},
            "data": {"source": self.text, "cache": self.folder / "cache", "windows": 2, "share": share},
            "run": {"dir": self.folder / "run", "threads": 1, "eval_windows": 2},
            "ranking": {"rule": "off"},
            "dashboard": {"port": 0},
        }
        config, self.seen = from_python(ValidatorConfig(), None, settings), Seen()
        if default_port:
            config = replace_values(config, {"validator.port": auto(self.port)})
        self.running = Background(lambda stop: serve_validator(config, stop, self.seen))
        self.stack.callback(self.running.stop)
        return until(lambda: self.seen.announced or (self.running.ended.done() and self.running.ended.result()))[0]

    def invite(self, *flags, code=0):
        self.capsys.readouterr()
        assert main(["invite", "--run.dir", str(self.folder), *flags]) == code
        printed = self.capsys.readouterr()
        return printed.err if code else printed.out

    def join(self, name, command, **settings):
        home, self.friends[name] = self.folder / "homes" / name, Seen()
        link = next(word for word in shlex.split(command) if "@" in word)
        own = {"wallet": {"path": home}, "run": {"dir": home, "threads": 1}, "keep": home / "models", "name": name}
        miner = fedgpt2.start_miner(device="cpu", validator=link, observer=self.friends[name], **own | settings)
        self.stack.callback(stop_quietly, miner)
        return miner

    def trains_with(self, *miners):
        """Wait for a new round to which just these have contributed."""
        first, wanted = len(self.seen.rounds), {each.address for each in miners}
        until(lambda: any({m.hotkey for m in r.miners if m.admitted} == wanted for r in self.seen.rounds[first:]))


def stop_quietly(miner):
    try:
        miner.stop()
    except SetupError as error:
        assert "link" in str(error) or "model" in str(error)  # noqa: PT017  (the tests look at these)


@pytest.fixture
def party(tmp_path, words, monkeypatch, capsys):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setenv("FEDGPT2_DATA__CACHE", str(tmp_path / "cache-of-friends"))
    with ExitStack() as stack:
        yield Party(tmp_path, f"text:{words}", stack, capsys)


@pytest.mark.slow
def test_a_default_port_that_is_in_use_gives_way_but_not_a_chosen_one(party):
    with socket.create_server(("127.0.0.1", party.port)):
        with pytest.raises(PortInUseError):
            party.host(share=True)
        party.stack.pop_all()  # the validator has ended, and stopping it would raise the error again
        party.trains_with(party.join("Ada", party.host(share=True, default_port=True)))
    assert party.seen.said(f"{party.port} is in use")


@pytest.mark.slow
def test_a_miner_that_a_validator_invites_keeps_its_full_receipts(party):
    party.join("Ada", party.host(share=True))
    until(lambda: party.friends["Ada"].said("in the aggregate"))


def test_friends_come_and_go_while_the_run_goes_on(party):
    assert party.host().endswith("--text")  # no link that would stall
    assert "--text" in party.invite(code=2)
    for_ada, for_bob = party.invite("--text", "--note", "Ada"), party.invite("--text", "--people", "2")
    ada = party.join("Ada", for_ada)
    party.trains_with(ada)
    with pytest.raises(SetupError, match="used up"):
        party.join("Eve", for_ada).wait()
    bob, cy = party.join("Bob", for_bob), party.join("Cy", for_bob)
    party.trains_with(ada, bob, cy)
    assert party.seen.names == {ada.address: "Ada", bob.address: "Bob", cy.address: "Cy"}
    assert f"{bob.address} Bob" in party.invite("--list")

    party.invite("--withdraw", "2")
    with pytest.raises(SetupError, match="withdrawn"):
        ada.wait()
    party.trains_with(bob, cy)
    cy.stop()
    party.trains_with(bob)
    assert party.seen.said(f"{cy.address}: has left")
    missing = [miner for record in party.seen.rounds for miner in record.miners if not miner.admitted]
    assert {(each.reason, each.at_fault) for each in missing} <= {("cancelled", False)}

    party.running.stop()
    assert party.friends["Bob"].said("the run was stopped")
    party.host()
    party.trains_with(bob)
    secrets = [split_link(command.split()[2])[1] for command in (for_ada, for_bob)]
    assert not any(each.said(secret) for each in (party.seen, *party.friends.values()) for secret in secrets)
    assert not any(each.said("encrypt") for each in (party.seen, *party.friends.values()))


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(("allowed", "vocabulary"), [(True, 0), (True, 300), (False, 0)])
def test_a_friend_sees_the_end_and_keeps_the_model_if_allowed(party, allowed, vocabulary):
    ada = party.join("Ada", party.host(3, share=True, share_model=allowed, model={"vocabulary": vocabulary}))
    ada.wait()
    party.running.wait()
    (ended,) = (line for line in party.friends["Ada"].lines if "has ended" in line)
    assert f"validation loss {party.seen.rounds[-1].val_loss:.3f}" in ended
    assert not party.friends["Ada"].said("cannot connect: no run")
    kept = list((party.folder / "homes" / "Ada").glob("models/*/*"))
    exported = fedgpt2.export(party.folder / "run", party.folder / "export").path
    assert bool(kept) == allowed
    assert ({file.name for file in kept} >= {"model.safetensors", "tokenizer.json", "config.json"}) == allowed
    assert all(file.read_bytes() == (exported / file.name).read_bytes() for file in kept)


@pytest.mark.slow(ci=False)
def test_a_friends_copy_has_the_template_and_the_known_generation_settings(party):
    initial = party.folder / "initial"
    bare_model(initial)
    (initial / "chat_template.jinja").write_text(CHATML)
    (initial / "generation_config.json").write_text('{"do_sample": true, "top_p": 0.9, "custom_generate": "a/b"}')
    party.join("Ada", party.host(2, share=True, share_model=True, model={"init": str(initial)})).wait()
    party.running.wait()
    (kept,) = (party.folder / "homes" / "Ada").glob("models/*")
    generation = json.loads((kept / "generation_config.json").read_text())
    assert (kept / "chat_template.jinja").read_text() == CHATML
    assert generation["top_p"] == 0.9
    assert "custom_generate" not in generation


@pytest.mark.slow
def test_a_link_without_the_text_gets_none_even_if_the_run_shares_it(party):
    party.host(share=True)
    command = party.invite("--own_copy", "--address", f"localhost:{party.port}")
    assert f"--data.source={party.text}" in shlex.split(command)
    party.join("Eve", command)
    until(lambda: party.friends["Eve"].said("wrong_manifest"))
    assert party.seen.rounds == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("meddling", "cause"),
    [(lambda: strip, "stripped"), (lambda: answer_with(ordinary_context()), "certificate of its own")],
    ids=["stripped", "own certificate"],
)
def test_both_sides_are_told_of_a_proxy_that_wants_to_read(party, meddling, cause):
    party.host(share=True)
    middle, port = Middle(party.port, meddling()), free_port()

    async def relay(stop):
        async def connect(reader, writer):
            with closing(writer), suppress(ConnectionError, asyncio.CancelledError):
                await middle.connect(reader, writer)

        with closing(await asyncio.start_server(connect, "127.0.0.1", port)):
            await stop.wait()

    party.stack.callback(Background(relay).stop)
    party.join("Ada", party.invite("--address", f"127.0.0.1:{port}"))
    until(lambda: party.seen.said(cause) and party.friends["Ada"].said(cause))
    assert b"/v1/work" not in middle.seen


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("--withdraw 7", "--list"),
        ("--text --own_copy", "leave one out"),
        ("--text --address example.org", "--address"),
        ("--text --address 8089", "HOST:PORT"),
    ],
)
def test_wrong_flags_change_no_link(tmp_path, capsys, flags, said):
    (tmp_path / "invitations.json").write_text("{}")
    assert main(["invite", "--run.dir", str(tmp_path), *flags.split()]) == 2
    assert said in capsys.readouterr().err
    assert (tmp_path / "invitations.json").read_text() == "{}"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("invite", "--validator.invite"),
        ("join", "fedgpt2 join LINK"),
        ("join --name Ada", "fedgpt2 join LINK"),
        ("join fedgpt2://KEY@host:1/0f0f", "copy all"),
        ("join --name Ada fedgpt2://KEY@host:1/0f0f", "copy all"),
        (f"join first fedgpt2://KEY@host:1/{'0f' * 16}", "host:1/…"),
    ],
)
def test_without_a_run_or_a_whole_link(tmp_path, monkeypatch, capsys, words, said):
    monkeypatch.chdir(tmp_path)
    assert main(words.split()) == 2
    assert said in capsys.readouterr().err


def test_the_host_learns_that_its_link_names_another_port_than_it_listens_on(party):
    public = free_port()
    assert f":{public}/" in party.host(share=True, address=f"127.0.0.1:{public}")
    until(lambda: any(f"port {party.port}" in line and str(public) in line for line in party.seen.announced))


def test_a_mistyped_file_is_reported_without_lines_about_defaults(tmp_path):
    seen = Seen()
    settings = {"model": {"preset": "1x1x4x16"}, "run": {"dir": tmp_path / "run"}, "dashboard": {"port": 0}}
    data = {"source": str(tmp_path / "mistyped.txt"), "cache": tmp_path / "cache"}
    with pytest.raises(FedGPT2Error, match="mistyped"):
        fedgpt2.train(observer=seen, device="cpu", data=data, tokens=1000, **settings)
    assert not seen.said("--")
