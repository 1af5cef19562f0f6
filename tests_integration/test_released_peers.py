"""Miners and validators of every release work with those of today. The released code is taken from git.

One miner of most runs connects itself. It counts as remote, although all traffic stays on this machine. So without a
flag, the validator of a612d1d chooses the profile `lan`, and later ones plan the codecs.
"""

import io
import json
import os
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from safetensors.numpy import load_file
from tests.federation.federation import Federation, free_port, write_corpus
from tests.federation.program import Spawned, wait_until
from tests.model.adapters.bases import save_base
from tests.released.archives import unpack
from tests.support.platforms import TAR_FILTER

from fedgpt2.config import Wallet
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.protocol.work_log import log_bytes

ROOT = Path(__file__).parents[1]
ASSETS = ROOT / "src" / "fedgpt2" / "data" / "assets"
RELEASES = ("0a6a106", "a612d1d", "f459135", "38efb05", "8fc1136", "4d680da", "ed2887e", "7f18a07")
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH, EIGHTH = RELEASES
TODAY = "today"
ROUNDS = 5
FOLLOWED_ROUNDS = 12  # a follower joins some rounds late
PROFILES = {"lan": (), "wan": ("--codec.profile", "wan")}
FP32_BYTES = 4 * 811_728  # of the model `tiny`


@pytest.fixture(scope="session")
def sources(tmp_path_factory):
    """The folder `src` of each release, and that of today."""
    found = {TODAY: ROOT / "src"}
    shallow = subprocess.run(["git", "rev-parse", "--is-shallow-repository"], cwd=ROOT, capture_output=True, text=True)
    if shallow.stdout.strip() != "false":
        pytest.skip("this checkout has no history, so it lacks the released code; use a full `git clone`")
    for release in RELEASES:
        archive = subprocess.run(["git", "archive", release, "src"], cwd=ROOT, stdout=subprocess.PIPE, check=True)
        folder = tmp_path_factory.mktemp(release)
        with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
            files.extractall(folder, **TAR_FILTER)  # noqa: S202
        found[release] = folder / "src"
    return found


class Command(Spawned):
    """Any program; `argv` is its whole command line."""

    notices = (*Spawned.notices, "kernels-community")  # releases up to 0.6 show a warning of bitsandbytes

    def command(self):
        return self.argv


class Peers(Federation):
    """Starts the programs of any version, with flags that all versions have."""

    def __init__(self, folder, sources):
        super().__init__(folder, None)
        self.source, self._sources, self._port = "sample", sources, free_port()
        self.environment = {}  # of all programs
        self._validator = self.hotkey("validator")

    def hotkey(self, name):
        return open_hotkey(Wallet(name, "default", str(self.wallets)), create=True, notice=str).ss58_address

    def run(self, name, version, *argv):
        paths = [str(self._sources[version]), *filter(None, [os.environ.get("PYTHONPATH")])]
        environment = {"PYTHONPATH": os.pathsep.join(paths), "OMP_NUM_THREADS": "1", **self.environment}
        unset = ("env", "-u", "FEDGPT2_DASHBOARD__PORT") if version == FIRST else ()  # it refuses unknown settings
        return self.start(name, [*unset, sys.executable, "-m", "fedgpt2", *argv], kind=Command, environment=environment)

    def miner(self, version, name, *more, connects=False):
        """A miner with `.hotkey`, and with `.axon` for `--axons`."""
        hotkey = self.hotkey(name)
        where = ("--validator", f"{self._validator}@127.0.0.1:{self._port}") if connects else ("--axon.port", 0)
        flags = ("--wallet.name", name, "--gradient.precision", "fp32", "--run.dir", self.folder / name)
        started = self.run(name, version, "miner", *where, *flags, *self.common(), *more)
        if connects:
            started.wait_for("--axons")
            started.axon = started.hotkey = hotkey
        return started if connects else listening(started)

    def train(self, version, miners, *flags, **options):
        """Run a validator to its end, with the `options` of `lead`."""
        validator = self.lead(version, miners, *flags, **options)
        validator.ended()
        return validator

    def train_followed(self, version, miners, follower, *flags, rounds):
        """Run a validator and its follower to their ends.

        A leader may finish a dozen tiny rounds while its follower still starts, which would then only copy them.
        So the miners pause after the first round, until the follower has opened the run.
        """
        leader = self.lead(version, miners, *follower.serving, *flags, rounds=rounds, windows=None)
        leader.wait_for(f"/{rounds} ")
        for miner in miners:
            miner.signal(signal.SIGSTOP)
        follower.wait_for(f"run {self.folder / 'copy'}")
        for miner in miners:
            miner.signal(signal.SIGCONT)
        leader.ended()
        follower.ended()

    def lead(self, version, miners, *flags, rounds=ROUNDS, run="run", needed=None, windows=6):
        """Start a validator.

        `needed`: number of miners for which it waits, by default all; `windows`: of an order, None to plan them.
        """
        argv = ["--wallet.name", "validator", "--axons", *(miner.axon for miner in miners), "--rounds", rounds]
        argv += ["--round.min_miners", needed or len(miners), "--run.dir", self.folder / run]
        argv += [] if "--model.init" in flags else ["--model.preset", "tiny"]
        argv += ["--data.seq_len", 16, "--run.eval_windows", 4]
        argv += ["--data.windows", windows] if windows else ["--optimizer.batch", 1024]
        if any(miner.axon == miner.hotkey for miner in miners):
            argv += ["--validator.host", "127.0.0.1", "--validator.port", self._port]
        return self.run("validator", version, "validator", *argv, *self.common(), *flags)

    def follower(self, version, miners):
        """A follower that waits for its leader; `.serving` has the flags that the leader needs for it."""
        hotkey, port = self.hotkey("follower"), free_port()
        argv = ["--wallet.name", "follower", "--follow", f"{self._validator}@127.0.0.1:{port}"]
        argv += ["--axons", *(miner.axon for miner in miners), "--run.dir", self.folder / "copy"]
        started = self.run("follower", version, "validator", *argv, *self.common())
        started.wait_for("looking for the leader")
        started.serving = ("--followers.host", "127.0.0.1", "--followers.port", port, "--followers.hotkeys", hotkey)
        return started

    def all_admitted(self, miners, receipt=": admitted by"):
        """Check that each miner was admitted in each round and has its receipts; return the miners' last records."""
        rows = self.rows()
        assert [(row["round"], row["applied"]) for row in rows] == [(number + 1, True) for number in range(ROUNDS)]
        for row in rows:
            assert {each["hotkey"]: each["status"] for each in row["miners"]} == {m.hotkey: "admitted" for m in miners}
        for miner in miners:
            wait_until(lambda m=miner: len(m.lines(receipt) + m.lines(": receipt ")) == ROUNDS, "receipts", [miner])
            assert miner.err == ""
        records = {each["hotkey"]: each for each in rows[-1]["miners"]}
        return [records[miner.hotkey] for miner in miners]


def listening(miner):
    *_, place, _, miner.hotkey = miner.wait_for("listening on").split()
    miner.axon = f"{miner.hotkey}@{place}"
    return miner


def sizes(record, logged=0):
    """The bytes of a round to and from a miner, as shares of the weights in fp32, without a log of so many parts."""
    return record["bytes_down"] / FP32_BYTES, (record["bytes_up"] - log_bytes(logged)) / FP32_BYTES


INT4 = pytest.approx((4.25 / 32, 4.25 / 32), abs=0.01)
SIZES = {"lan": INT4, "wan": pytest.approx((0.028, 0.009), abs=0.003)}
CODECS = {  # flags of the validator, and the sizes that they give
    "default": ((), None),
    "planned": (("--codec.update", "planned", "--codec.gradient", "planned"), None),
    "sparse": (
        ("--codec.update", "signs64", "--codec.gradient", "sparse64"),
        pytest.approx((1 / 64, 1 / 64), abs=0.008),
    ),
    "wan": (PROFILES["wan"], SIZES["wan"]),
}


@pytest.fixture
def peers(tmp_path, sources):
    federation = Peers(tmp_path, sources)
    yield federation
    federation.close()


@pytest.mark.parametrize(("release", "expected"), [(FIRST, pytest.approx((1, 0.5), abs=0.01)), (SECOND, INT4)])
def test_a_released_miner_serves_todays_validator(peers, release, expected):
    miners = [peers.miner(release, "old"), peers.miner(TODAY, "new", connects=True)]
    validator = peers.train(TODAY, miners)
    old, new = peers.all_admitted(miners)
    assert (sizes(old), sizes(new)) == (expected, INT4)
    (notice,) = validator.lines(": runs ")
    assert "fedgpt2 0.1.0" in notice
    assert ("bf16 instead of int4" in notice) == (release == FIRST)


@pytest.mark.parametrize("profile", PROFILES)
def test_miners_of_the_second_release_also_connect_themselves_and_take_local_steps(peers, profile):
    miners = [peers.miner(SECOND, "old"), peers.miner(SECOND, "nat", connects=True), peers.miner(TODAY, "new")]
    peers.train(TODAY, miners, *PROFILES[profile])
    old, nat, new = peers.all_admitted(miners)
    assert [sizes(old), sizes(nat), sizes(new, logged=6 if profile == "wan" else 0)] == [SIZES[profile]] * 3


def test_todays_miner_serves_the_first_validator(peers):
    miners = [peers.miner(TODAY, "new"), peers.miner(FIRST, "old")]
    peers.train(FIRST, miners)
    peers.all_admitted(miners)


@pytest.mark.parametrize("profile", PROFILES)
def test_todays_miners_serve_the_second_validator(peers, profile):
    miners = [peers.miner(TODAY, "new"), peers.miner(TODAY, "nat", connects=True)]
    peers.train(SECOND, miners, *PROFILES[profile])
    assert [sizes(record) for record in peers.all_admitted(miners)] == [SIZES[profile]] * 2


@pytest.mark.parametrize("release", [FIRST, SECOND, THIRD])
def test_a_released_miner_is_left_out_of_a_run_with_another_tokeniser_and_told_why(peers, release):
    old, new = peers.miner(release, "old"), peers.miner(TODAY, "new")
    validator = peers.train(TODAY, [old, new], "--model.vocabulary", 300, "--axons.wait_seconds", 5, needed=1)
    peers.all_admitted([new])
    assert len(validator.lines("does not support other tokenisers than GPT-2's")) == 1
    assert len(old.lines("does not support other tokenisers than GPT-2's")) == 1


def with_today(*releases):
    """Each release paired with today's code, in both orders."""
    return [pair for release in releases for pair in ((release, TODAY), (TODAY, release))]


both_ways = pytest.mark.parametrize(("one", "other"), with_today(THIRD, FOURTH, SIXTH, SEVENTH, EIGHTH))


@both_ways
@pytest.mark.parametrize("codecs", CODECS)
def test_miners_and_validators_of_later_releases_work_with_todays(peers, one, other, codecs):
    miners = [peers.miner(one, "dialled"), peers.miner(one, "nat", connects=True), peers.miner(other, "same")]
    flags, expected = CODECS[codecs]
    peers.train(other, miners, *flags, "--aggregation.gate", "false", windows=None)  # the gate may skip a step
    records = peers.all_admitted(miners)
    if expected is not None:
        dialled, nat, same = records
        logged = 12 if codecs == "wan" and other != THIRD else 0  # two parts for each local step
        logged_by_one = 0 if one == THIRD else logged
        assert [sizes(dialled, logged_by_one), sizes(nat, logged_by_one), sizes(same, logged)] == [expected] * 3
    else:  # the planner's choice depends on the speed of this machine
        update = json.loads((peers.folder / "run" / "config.json").read_text())["settings"]["codec"]["update"]
        assert update == ("int4" if other in (SEVENTH, EIGHTH, TODAY) and codecs == "default" else "planned")
        assert all(max(sizes(record)) < 0.3 for record in records)


@both_ways
@pytest.mark.parametrize("codecs", ["fp32", "planned"])
def test_followers_and_leaders_of_later_releases_work_with_todays(peers, one, other, codecs):
    miners = [peers.miner(one, "first"), peers.miner(other, "second")]
    follower = peers.follower(one, miners)
    flags = ("--codec.update", "planned", "--codec.gradient", "planned") if codecs == "planned" else ()
    peers.train_followed(other, miners, follower, *flags, rounds=FOLLOWED_ROUNDS)
    assert [row["model"] for row in peers.rows("copy")] == [row["model"] for row in peers.rows()]
    assert follower.lines(f"round {FOLLOWED_ROUNDS}/")  # it has checked rounds, and not only copied them
    assert not (peers.folder / "copy" / "evidence").exists()


@pytest.mark.parametrize(("one", "other"), [(FOURTH, TODAY), (TODAY, FOURTH)])
def test_the_fourth_release_streams_with_todays_on_whole_documents_and_another_tokeniser(peers, one, other):
    peers.source = str(write_corpus(peers.folder / "book.txt"))
    miners = [peers.miner(one, "first"), peers.miner(other, "second")]
    follower = peers.follower(one, miners)
    flags = ("--round.streaming", "on", "--model.vocabulary", 300)
    peers.train_followed(other, miners, follower, *flags, rounds=FOLLOWED_ROUNDS)
    rows = peers.rows()
    assert "streaming" in rows[-1]["plan"]
    assert [miner["status"] for miner in rows[-1]["miners"]] == ["admitted"] * 2
    assert [row["model"] for row in peers.rows("copy")] == [row["model"] for row in rows]
    assert not (peers.folder / "copy" / "evidence").exists()


@pytest.mark.parametrize(("one", "other"), [(FOURTH, TODAY), (TODAY, FOURTH)])
def test_the_fourth_release_streams_with_a_typed_clip_and_returns_to_gradients_with_todays(peers, one, other):
    miners = [peers.miner(one, "first"), peers.miner(other, "second")]
    flags = ("--optimizer.name", "adamw", "--optimizer.clip", 0.5, "--model.vocabulary", 300)
    validator = peers.train(other, miners, *flags, "--round.streaming", "on", windows=None)
    assert "streaming" in peers.rows()[-1]["plan"]
    assert [miner["status"] for miner in peers.rows()[-1]["miners"]] == ["admitted"] * 2
    assert len(validator.lines("cannot follow --optimizer.clip")) == (other == TODAY)

    follower = peers.follower(one, miners)
    last = ROUNDS + FOLLOWED_ROUNDS
    peers.train_followed(other, miners, follower, *flags, "--round.streaming", "off", rounds=last)
    assert follower.lines(f"round {last}/")
    assert not (peers.folder / "copy" / "evidence").exists()


@pytest.mark.parametrize(("one", "other"), [(FIFTH, TODAY), *with_today(SIXTH, SEVENTH, EIGHTH)])
@pytest.mark.parametrize("streaming", ["off", "on"])
def test_a_miner_and_a_follower_take_part_in_the_shuffled_epochs_of_another_release(peers, one, other, streaming):
    """The follower comes after a restart, so it gets the first rounds as history."""
    peers.source = str(write_corpus(peers.folder / "book.txt"))
    miners = [peers.miner(one, "first"), peers.miner(other, "second")]
    flags = ("--round.streaming", streaming, "--model.vocabulary", 300)
    peers.train(other, miners, *flags, windows=None)
    follower = peers.follower(one, miners)
    last = ROUNDS + FOLLOWED_ROUNDS
    peers.train_followed(other, miners, follower, *flags, rounds=last)

    rows = peers.rows()
    assert all("deal" in row for row in rows)
    fragments = [row["plan"].get("streaming", {}).get("fragments") for row in rows[-2:]]
    assert fragments == ([6, 1] if streaming == "on" else [None, None])
    assert [miner["status"] for miner in rows[-1]["miners"]] == ["admitted"] * 2
    assert all(miner["work"]["total"] > 0 and miner["pay"] > 0 for miner in rows[-1]["miners"])
    assert [row["model"] for row in peers.rows("copy")] == [row["model"] for row in rows]
    assert follower.lines(f"round {last}/")  # it has checked rounds, and not only copied them
    assert not (peers.folder / "copy" / "evidence").exists()


@pytest.mark.parametrize(("one", "other"), with_today(SEVENTH, EIGHTH))
def test_a_miner_passes_the_exact_checks_of_another_release_and_a_follower_agrees(peers, one, other):
    peers.source = str(write_corpus(peers.folder / "book.txt"))
    miners = [peers.miner(one, "first"), peers.miner(other, "second")]
    follower = peers.follower(one, miners)
    flags = ("--round.streaming", "on", "--model.vocabulary", 300, "--optimizer.lr", 0.003)
    last = 2 * FOLLOWED_ROUNDS
    peers.train_followed(other, miners, follower, *flags, rounds=last)

    rows = peers.rows()
    openings = [each for row in rows for each in row["evidence"].get("openings", ())]
    assert {each["hotkey"] for each in openings} == {miner.hotkey for miner in miners}
    assert all(each["outcome"] == "uploaded" and each["cosine"] > 0.99 for each in openings)
    assert [row["model"] for row in peers.rows("copy")] == [row["model"] for row in rows]
    for run in ("run", "copy"):
        assert [miner["pay"] > 0 for miner in peers.rows(run)[-1]["miners"]] == [True, True]
    assert follower.lines(f"round {last}/")  # it has checked rounds, and not only copied them
    assert not (peers.folder / "copy" / "evidence").exists()


def test_a_released_miner_and_follower_train_adapters_with_muon(peers):
    """First the miners run the optimizer, which exact checks repeat. Then the leader does, and the follower too."""
    peers.source = str(write_corpus(peers.folder / "book.txt"))
    miners = [peers.miner(SEVENTH, "first"), peers.miner(TODAY, "second")]
    flags = ("--model.init", save_base(peers.folder / "base", "gpt2"), "--lora.rank", 4, "--base.share")
    for streaming in ("on", "off"):
        follower = peers.follower(SEVENTH, miners)
        given = (*follower.serving, *flags, "--round.streaming", streaming)
        leader = peers.lead(TODAY, miners, *given, rounds=0, windows=None)
        follower.wait_for("2/2 admitted", times=2 * FOLLOWED_ROUNDS)  # rounds that it has checked, and not only copied
        follower.interrupt()
        leader.interrupt()

    rows = peers.rows()[: len(peers.rows("copy"))]
    openings = [each for row in rows for each in row["evidence"].get("openings", ())]
    assert json.loads((peers.folder / "copy" / "config.json").read_text())["settings"]["optimizer"]["name"] == "muon"
    assert {each["hotkey"] for each in openings} == {miner.hotkey for miner in miners}
    assert all(each["outcome"] == "uploaded" and each["cosine"] > 0.99 for each in openings)
    assert [row["model"] for row in peers.rows("copy")] == [row["model"] for row in rows]
    assert not (peers.folder / "copy" / "evidence").exists()


def test_a_released_miner_trains_a_wrapped_model_on_conversations_in_its_template(peers, sources):
    unpack("wrapped", peers.folder)
    library = peers.folder / "library"
    install = ["install", "--no-deps", "--no-compile", "--target", library, "transformers==5.23.0"]  # as released
    subprocess.run([sys.executable, "-m", "pip", *install], check=True)
    peers.environment = {"PYTHONPATH": f"{sources[SEVENTH]}{os.pathsep}{library}"}
    released = peers.miner(SEVENTH, "first")
    peers.environment = {"TRANSFORMERS_VERBOSITY": "error"}  # it advises kernels for GPUs
    miners = [released, peers.miner(TODAY, "second")]
    peers.source = str(peers.folder / "wrapped.jsonl")
    flags = ("--model.init", peers.folder / "wrapped-base", "--data.share", "--data.seq_len", 48)
    peers.train(TODAY, miners, *flags, "--round.streaming", "off", windows=2)
    assert [miner["status"] for miner in peers.rows()[-1]["miners"]] == ["admitted", "admitted"]


def test_a_miner_without_local_steps_is_named_and_the_run_goes_on(peers):
    old, new = peers.miner(FIRST, "old"), peers.miner(TODAY, "new")
    validator = peers.train(TODAY, [old, new], *PROFILES["wan"], needed=1)
    peers.all_admitted([new])
    assert len(validator.lines("does not support local steps")) == 1


def test_a_released_miner_reads_its_own_text_beside_a_miner_that_is_sent_it(peers):
    peers.source = f"text:{write_corpus(peers.folder / 'a.txt')}"
    miners = [peers.miner(SECOND, "old"), peers.miner(TODAY, "new", "--data.source", "sample", connects=True)]
    peers.train(TODAY, miners, "--data.share", "--data.max_slots", 2)
    peers.all_admitted(miners)
    assert len(miners[1].lines("getting training data from validator")) == 1


def test_released_miners_and_the_operator_are_told_that_they_lack_the_scheme(peers):
    text = peers.folder / "a.jsonl"
    documents = write_corpus(peers.folder / "a.txt").read_text().split("\n\n")
    text.write_text("".join(json.dumps({"text": each}) + "\n" for each in documents))
    old, new = [peers.miner(release, release) for release in (FIRST, SECOND)], peers.miner(TODAY, "new")
    validator = peers.train(TODAY, [*old, new], "--data.source", text, "--data.share", needed=1)
    peers.all_admitted([new])
    lacks = "does not support data scheme 2"
    assert [len(program.lines(lacks)) for program in (validator, *old)] == [2, 1, 1]
    assert all("update that miner" in miner.lines(lacks)[0] and miner.err == "" for miner in old)


def test_a_released_run_on_a_book_goes_on_with_its_cuts_and_a_new_one_takes_its_miner_as_advised(peers):
    peers.source = str(write_corpus(peers.folder / "book.txt"))
    old, new = peers.miner(THIRD, "old"), peers.miner(TODAY, "new")
    peers.train(THIRD, [old, new], "--data.max_slots", 2, rounds=2)
    peers.train(TODAY, [old, new], "--data.max_slots", 2)
    assert [[each["status"] for each in row["miners"]] for row in peers.rows()] == [["admitted"] * 2] * ROUNDS

    validator = peers.train(TODAY, [old, new], run="whole", needed=1, rounds=1)
    assert "--data.source text:PATH" in validator.lines("data scheme 3")[0]
    peers.source = f"text:{peers.source}"
    peers.train(TODAY, [old, new], "--data.max_slots", 2, run="cut", rounds=1)
    assert [each["status"] for each in peers.rows("cut")[0]["miners"]] == ["admitted"] * 2


def test_todays_miner_goes_on_from_the_local_state_of_the_second_release(peers):
    """The validator is the released one, because today's would give today's miner other, shuffled sequences."""
    flags = (*PROFILES["wan"], "--aggregation.gate", "false", "--optimizer.horizon", 4)
    flags += ("--optimizer.lr", 0.003)  # without the gate, the default rate raises the loss
    old = peers.miner(SECOND, "one")
    peers.train(SECOND, [old], *flags, rounds=4, run="whole")
    peers.train(SECOND, [old], *flags, rounds=2)
    old.interrupt()
    peers.train(SECOND, [peers.miner(TODAY, "one")], *flags, rounds=4)

    # Today's gradient rounds its last bits differently, so of two nearly equal values the other one may be sent.
    assert [row["norm"] for row in peers.rows()] == pytest.approx([row["norm"] for row in peers.rows("whole")])
    last = Path("checkpoints", "round-000004", "model.safetensors")
    continued, whole = (load_file(peers.folder / run / last) for run in ("run", "whole"))
    assert sum((continued[name] != whole[name]).sum() for name in whole) < 10  # each round changes thousands


def test_the_examples_take_part_in_a_lan_run(tmp_path, javascript):
    peers = Peers(tmp_path, {TODAY: ROOT / "src"})
    try:
        commands = {
            "numpy": [sys.executable, ROOT / "examples" / "numpy_miner.py"],
            "js": ["node", javascript / "miner.js"],
        }
        miners = [
            listening(peers.start(name, [*command, "--port", 0, "--assets", ASSETS], kind=Command))
            for name, command in commands.items()
        ]
        miners.append(peers.miner(TODAY, "new", connects=True))
        peers.train(TODAY, miners)
        whole = pytest.approx((1, 1), abs=0.01)
        assert [sizes(record) for record in peers.all_admitted(miners)] == [whole, whole, INT4]
    finally:
        peers.close()


@pytest.mark.parametrize("release", RELEASES)
def test_a_released_miner_passes_the_required_checks(peers, release):
    axon = peers.miner(release, "old").axon
    checking = peers.run(
        "conformance",
        TODAY,
        "conformance",
        "--axon",
        axon,
        "--wallet.path",
        peers.wallets,
        "--json",
        "--wallet.name",
        "validator",
    )
    checking.ended()
    result = json.loads(checking.out)
    assert result["passed"]
    assert result["offers"]["local steps"] == (release != FIRST)
    assert all(check["passed"] for check in result["checks"]) == (release not in (FIRST, SECOND))


@pytest.mark.parametrize(("host", "friend"), with_today(SIXTH, SEVENTH, EIGHTH))
def test_a_friend_joins_by_the_link_of_another_release(peers, host, friend):
    port = ("--validator.invite", "--validator.host", "127.0.0.1", "--validator.port", free_port())
    run = ("--model.preset", "tiny", "--data.source", "sample", "--data.share", "--validator.share_model")
    own = ("--rounds", ROUNDS, "--run.dir", peers.folder / "run", "--wallet.name", "validator")
    validator = peers.run("host", host, "validator", *port, *run, *own, *peers.common())
    link = validator.wait_for("fedgpt2://").split()[-1]
    kept = peers.folder / "models"
    own = ("--keep", kept, "--run.dir", peers.folder / "friend", "--wallet.name", "friend")
    peers.run("friend", friend, "join", link, *own, *peers.common()).wait_for("fedgpt2 sample")
    validator.wait_for("got the model")
    assert any(kept.glob("*/model.safetensors"))
