"""Runs that released versions wrote are resumed, ranked, shown and exported; tests/released/README.md describes them.

Every expected value is one that the released version itself wrote.
"""

import json
import urllib.request
from collections import Counter

import pytest
from safetensors.torch import load_file

from tests.released.archives import ARCHIVES, FIRST_FLAGS, FOURTH_FLAGS, HONEST, THIRD_FLAGS, unpack, write_hotkey
from tests.support.waiting import TIMEOUT

from .federation import Federation, free_port, write_corpus
from .program import wait_until

_FLAGS = ("--model.preset", "1x1x2x16", "--checkpoint.keep", 1, "--round.min_miners", 4, "--data.source", "sample")
FLAGS = {
    "first": FIRST_FLAGS,
    "default": (*_FLAGS, "--rounds", 14),
    "wan": (*_FLAGS, "--rounds", 6, "--codec.profile", "wan"),
    **dict.fromkeys(("third", "planned", "leader"), (*THIRD_FLAGS, "--rounds", 8)),
    "follower": (*THIRD_FLAGS, "--rounds", 8, "--wallet.hotkey", "F"),
    **{name: (*flags, "--rounds", 10) for name, flags in FOURTH_FLAGS.items()},
}
"""The flags with which each version went on to write NAME.resumed.jsonl."""

THIRD = ("third", "planned", "leader", "follower")
"""The runs of f459135."""

GONE = {
    # an audit now compares gradients, and measures no losses
    *(f"rounds.jsonl.evidence.audits.{name}" for name in ("before", "after", "length")),
    # `trials` is an empty list: no step along a single gradient is tried
    *(f"rounds.jsonl.evidence.trials.{name}" for name in ("hotkey", "before", "after")),
    # a limit of miners, which the validator never used
    "config.json.settings.limits.model_parameters",
}
"""The keys of 0a6a106 whose facts no longer exist."""


@pytest.fixture
def federation(tmp_path, shared):
    """A federation with the keys, the text and the working directory of the run of 0a6a106."""
    own = Federation(tmp_path, write_corpus(tmp_path / "corpus.txt").name)
    for name in ("V", "F"):
        write_hotkey(own.wallets, "validator", name)
    for name in HONEST:
        write_hotkey(own.wallets, "miners", name)
    yield own
    own.close()


@pytest.fixture(params=ARCHIVES)
def name(request, federation):
    """The name of a run, unpacked in the federation's folder."""
    unpack(request.param, federation.folder)
    return request.param


first = pytest.mark.parametrize("name", ["first"], indirect=True)


def output(federation, *argv):
    """What a command prints. It leaves no temporary file."""
    (temporary := federation.folder / "temporary").mkdir(exist_ok=True)
    program = federation.start(argv[0], argv, environment={"TMPDIR": str(temporary)})
    program.ended()
    assert not list(temporary.glob("fedgpt2-*"))
    return program.out


def ranking(federation, name, *flags):
    return json.loads(output(federation, "ranking", "--run.dir", name, "--json", *flags))


def exported(federation, name):
    output(federation, "export", "--run.dir", name, "--out", "model")
    return read(federation, "model/run.json")


def read(federation, file):
    text = (federation.folder / file).read_text()
    return [json.loads(line) for line in text.splitlines()] if file.endswith(".jsonl") else json.loads(text)


def like(now, then):
    """`now` with only the keys that `then` has, at every depth."""
    if isinstance(then, dict):
        return {key: like(now[key], value) for key, value in then.items()}
    return [like(*pair) for pair in zip(now, then, strict=True)] if isinstance(then, list) else now


def keys(value, path):
    """The paths of all keys in a JSON value."""
    if isinstance(value, dict) and not path.endswith(".reasons"):  # these keys are data
        return {path}.union(*(keys(each, f"{path}.{key}") for key, each in value.items()))
    return {path}.union(*(keys(each, path) for each in value)) if isinstance(value, list) else {path}


@pytest.mark.slow
def test_it_is_ranked_as_before(federation, name):
    then = read(federation, f"{name}.ranking.json")
    assert like(ranking(federation, name), then) == then
    replayed = ranking(federation, name, "--replay")
    assert like(replayed["miners"], then["miners"]) == then["miners"]
    assert replayed["replay"]["differences"] == []
    if name in THIRD or name in FOURTH_FLAGS:
        then = read(federation, f"{name}.replay.json")
        assert like(replayed, then) == then


@pytest.mark.slow
@first
def test_each_round_of_a_miner_is_as_before_and_agrees_with_its_receipts(federation, name):
    for then in read(federation, "first.rounds.json"):
        receipts = federation.folder / "first.miners" / then["hotkey"] / "receipts.jsonl"
        assert like(ranking(federation, name, "--miner", then["hotkey"], "--receipts", receipts), then) == then
    said = output(federation, "ranking", "--run.dir", name, "--receipts", receipts, "--replay")
    assert "agrees with 10 receipts of this run. 1 of them" in said  # round 4 ran twice
    assert "kept as recorded" in said
    assert not (federation.folder / name / "format-1").exists()  # reading migrates nothing


@pytest.mark.slow
def test_it_is_exported_as_before(federation, name):
    then, now = read(federation, f"{name}.export.json"), exported(federation, name)
    del then["package"]
    if name == "first":
        then["settings"]["data"]["span"] = read(federation, "first/manifest.json")["span"]  # was 0: automatic
    assert like(now, then) == then
    (saved,) = (federation.folder / name / "checkpoints").iterdir()
    kinds = {"wan": "broadcast", "planned": "broadcast", "streaming": "broadcast", "trained": "best", "llama": "best"}
    weights = load_file(saved / f"{kinds.get(name, 'model')}.safetensors")
    tensors = load_file(federation.folder / "model" / "model.safetensors")
    assert all(tensor.equal(weights[key.removeprefix("transformer.")]) for key, tensor in tensors.items())


@pytest.mark.slow
def test_the_page_shows_its_rounds_and_miners(federation, name):
    port, rows, then = free_port(), federation.rows(name), read(federation, f"{name}.export.json")
    page = federation.start("dashboard", ["dashboard", "--run.dir", name, "--dashboard.port", port])
    page.wait_for("live page")

    def get(route):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{route}", timeout=TIMEOUT) as response:
            return json.load(response)

    data = wait_until(lambda: (found := get("run"))["complete"] and found, "all rounds", [page])
    rounds, miners = (
        [dict(zip(data["columns"][kind], row, strict=True)) for row in data[kind]] for kind in ("rounds", "miners")
    )
    facts = [{key: row[key] for key in ("round", "tokens", "train_loss", "val_loss", "lr")} for row in rows]
    for fact, row in zip(facts, rows, strict=True):
        if streaming := (row.get("plan") or {}).get("streaming"):  # the page shows the rate of the miners
            fact["lr"] *= streaming["lr"]
    assert like(rounds, facts) == facts
    assert (data["start"]["run_dir"], data["initial_loss"]) == (name, rows[0]["initial_val_loss"])
    only_exported = {"reasons", "name"}
    totals = [{key: value for key, value in miner.items() if key not in only_exported} for miner in then["miners"]]
    assert like(miners, totals) == totals
    ratings = {line["hotkey"]: line["rating"] for line in read(federation, f"{name}.ranking.json")["miners"]}
    assert {miner["hotkey"]: miner["rating"] for miner in miners} == ratings
    assert len(get(f"miners/{miners[0]['hotkey']}")["rounds"]) == len(rows)
    assert get("settings")["settings"]["model"]["preset"] == then["settings"]["model"]["preset"]


@pytest.mark.slow(ci=False)
def test_its_model_is_sampled_evaluated_and_backed_up(federation, name):
    assert output(federation, "sample", "--run.dir", name, "--tokens", 3, "--device", "cpu").strip()
    flags = ("--data.source", "text:corpus.txt", "--windows", 2, "--device", "cpu", "--json")
    evaluation = federation.start("evaluate", ["evaluate", "--model", name, *flags])
    assert evaluation.exit_code(TIMEOUT) == 0, evaluation.told()
    assert json.loads(evaluation.out)["tokens"] == (64 if name == "llama" else 32)
    output(federation, "backup", "--run.dir", name, "--out", "copy")
    assert ranking(federation, "copy") == ranking(federation, name)
    resume(federation, name, "--run.dir", "copy", *FLAGS[name])
    rows, before = federation.rows("copy"), federation.rows(name)  # a backup has no rounds.jsonl: it is written again
    assert len(rows) == len(read(federation, f"{name}.resumed.jsonl"))
    assert like(rows[: len(before)], before) == before


def resume(federation, name, *flags):
    """Go on with a run; the miners of 0a6a106 have their old directories."""
    machine = ("--wallet.name", "validator", "--wallet.hotkey", "V", "--wallet.path", "wallets", "--device", "cpu")
    if name in {"trained", "llama"}:
        command = ["train", "--validator.host", "127.0.0.1"]
    elif name == "streaming":
        federation.source = "corpus.txt"
        command = ["validator", "--axons", *(federation.miner(key).port for key in HONEST[:2])]
    else:
        federation.source = "text:corpus.txt" if name == "first" else "sample"
        # like the miners of these releases, they send no log, so that the records have the keys of traces
        miners = [federation.miner(key, "--gradient.log", "off", run=f"{name}.miners") for key in HONEST]
        command = ["validator", "--axons", *(miner.port for miner in miners)]
    argv = [*command, *machine, "--run.threads", 1, *flags]
    validator = federation.start("validator", argv)
    validator.ended()
    return validator


def scheduled(row):
    """What the settings decide about a round."""
    share = row["gate"]["share"]
    sent = [(miner["tokens"], miner["status"]) for miner in row["miners"]]
    return row["round"], sent, row["val_loss"] is not None, row["lr"] / share if share else None


@pytest.mark.parametrize(
    ("name", "bare"),
    [
        ("first", True),
        ("default", False),
        *(pytest.param(*case, marks=pytest.mark.slow(ci=False)) for case in [("first", False), ("default", True)]),
        *(pytest.param("wan", bare, marks=pytest.mark.slow(ci=False)) for bare in (False, True)),
    ],
    indirect=["name"],
)
def test_it_goes_on_as_its_version_did(federation, name, bare):
    """With the very flags, or with none: then it needs an end only if it has reached its own."""
    then, before = read(federation, f"{name}.resumed.jsonl"), federation.rows(name)
    begun = read(federation, f"{name}/config.json")
    end = () if name == "first" else ("--rounds", len(then))
    validator = resume(federation, name, "--run.dir", name, *(("--round.min_miners", 4, *end) if bare else FLAGS[name]))
    assert "--checkpoint.keep 1" in validator.lines("keeps its settings")[0]

    rows, info = federation.rows(name), read(federation, f"{name}/config.json")
    assert rows[: len(before)] == before
    assert rows[len(before)]["parent"] == before[-1]["model"]
    for now, wanted in zip(map(scheduled, rows), map(scheduled, then), strict=True):
        assert now[:3] == wanted[:3]
        assert None in (now[3], wanted[3]) or now[3] == pytest.approx(wanted[3])  # the loss gate may skip other steps
    assert {row["evidence"]["rule"]["rule"] for row in rows[len(before) :]} == {"contribution"}
    assert info["manifest_digest"] == begun["manifest_digest"]
    kept = {group: begun["settings"][group] for group in ("data", "codec", "checkpoint", "aggregation")}
    kept["data"] |= {"span": info["settings"]["data"]["span"], "cache": "~/.cache/fedgpt2"} if name == "first" else {}
    kept["optimizer"] = {key: value for key, value in begun["settings"]["optimizer"].items() if value}  # 0: automatic
    assert like(info["settings"], kept) == kept
    assert sum(row["tokens"] for row in rows) == sum(row["tokens"] for row in then)
    check_outputs(federation, name, begun, then, len(before))
    if name == "first":
        check_steps(federation, rows, then, len(before))
        check_ranking_goes_on(federation, rows, len(before))


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["planned", *(pytest.param(run, marks=pytest.mark.slow(ci=False)) for run in ("third", "leader", "follower"))],
    indirect=True,
)
def test_a_run_with_planned_orders_goes_on_as_its_version_did(federation, name):
    """The sizes of the orders follow the speed of the machine, so they are not compared."""
    then, before = read(federation, f"{name}.resumed.jsonl"), federation.rows(name)
    begun, done = read(federation, f"{name}/config.json"), len(before)
    resume(federation, name, "--run.dir", name, *FLAGS[name])

    rows, info = federation.rows(name), read(federation, f"{name}/config.json")
    assert rows[:done] == before
    assert rows[done]["parent"] == before[-1]["model"]
    for now, wanted in zip(rows[done:], then[done:], strict=True):
        assert [miner["status"] for miner in now["miners"]] == [miner["status"] for miner in wanted["miners"]]
        by_size = {"audit": None}  # this key is a share of the orders' tokens
        assert now["evidence"]["rule"] | by_size == wanted["evidence"]["rule"] | by_size
    recorded = {miner["hotkey"]: miner["rating"] for miner in before[-1]["miners"]}
    for miner in rows[done]["miners"]:
        assert miner["ranking"]["rating_before"] == recorded.get(miner["hotkey"], miner["ranking"]["rating_before"])
    assert info["manifest_digest"] == begun["manifest_digest"]
    kept = {group: begun["settings"][group] for group in ("model", "codec", "optimizer", "aggregation", "ranking")}
    assert like(info["settings"], kept) == kept
    check_outputs(federation, name, begun, then[done:], done)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["streaming", "trained", pytest.param("llama", marks=pytest.mark.slow(ci=False))], indirect=True
)
def test_a_run_on_whole_documents_goes_on_by_the_command_that_began_it(federation, name):
    then = read(federation, f"{name}.resumed.jsonl")
    begun = read(federation, f"{name}/config.json")
    before = federation.rows(name)
    done = len(before)
    resume(federation, name, "--run.dir", name, *FLAGS[name])

    rows = federation.rows(name)
    assert rows[:done] == before
    assert rows[done]["parent"] == before[-1]["model"]
    for now, wanted in zip(rows[done:], then[done:], strict=True):
        admitted = {miner["hotkey"] for miner in now["miners"] if miner["status"] == "admitted"}
        assert admitted == {miner["hotkey"] for miner in wanted["miners"]}
        assert ("streaming" in now["plan"]) == (name == "streaming")
    if name == "streaming":  # its orders follow the speed of the machine
        assert rows[-1]["val_loss"] < before[1]["val_loss"]
    else:  # the same weights and text; the held-out text is drawn anew, since the run had ended
        assert [row["tokens"] for row in rows] == [row["tokens"] for row in then]
        claimed = then[done]["miners"][0]["claimed_loss"]
        assert rows[done]["miners"][0]["claimed_loss"] == pytest.approx(claimed, abs=1e-4)
        (receipts,) = (federation.folder / name).glob("miners/*/receipts.jsonl")
        assert "agrees with 10 receipts" in output(federation, "ranking", "--run.dir", name, "--receipts", receipts)

    info = read(federation, f"{name}/config.json")
    assert read(federation, f"{name}/manifest.json")["scheme"] == 3
    assert info["manifest_digest"] == begun["manifest_digest"]
    kept = {group: begun["settings"][group] for group in ("model", "codec", "optimizer", "aggregation", "ranking")}
    kept["model"]["init"] = begun["identity"]["init"]  # the whole path
    assert like(info["settings"], kept) == kept
    check_outputs(federation, name, begun, then[done:], done)


def check_outputs(federation, name, begun, then, done):
    """A resumed run replays and exports, and its JSON has every key that its version wrote (`begun`, `then`)."""
    rows, info = federation.rows(name), read(federation, f"{name}/config.json")
    replayed, facts = ranking(federation, name, "--replay"), exported(federation, name)
    assert (replayed["round"], replayed["replay"]["differences"]) == (then[-1]["round"], [])
    if info["settings"]["run"]["patience"]:  # it exports its best round, which the secret validation data decides
        assert facts["rounds"] in {row["round"] for row in rows if row["val_loss"] is not None}
    else:
        assert facts["rounds"] == rows[-1]["round"]
    assert facts["tokens"] == sum(row["tokens"] for row in rows if row["round"] <= facts["rounds"])
    ranked = f"{name}.ranking.json" if name in {"default", "wan"} else f"{name}.replay.json"
    released = keys(then, "rounds.jsonl") | keys(begun, "config.json")
    released |= keys(read(federation, f"{name}.export.json"), "export") | keys(read(federation, ranked), "ranking")
    today = keys(rows[done:], "rounds.jsonl") | keys(info, "config.json")
    today |= keys(facts, "export") | keys(replayed, "ranking")
    if name == "planned":  # its miners left no trace, so chance decides whether a later round audits one
        today |= keys(rows[0]["evidence"]["traces"], "rounds.jsonl.evidence.traces")
    if name == "streaming":  # chance decides whether a later round checks a log
        today |= keys([row["evidence"] for row in rows], "rounds.jsonl.evidence")
    assert released - today == (GONE if name == "first" else set())


def check_steps(federation, rows, then, done):
    """The same text, optimizer state and rates give the losses and weights of 0a6a106, but for rounding."""
    for now, wanted in zip(rows[done:], then[done:], strict=True):
        assert now["lr"] == pytest.approx(wanted["lr"], rel=1e-12)
        assert now["norm"] == pytest.approx(wanted["norm"], rel=1e-4)
        losses = ([miner["claimed_loss"] for miner in row["miners"]] for row in (now, wanted))
        assert next(losses) == pytest.approx(next(losses), abs=1e-5)
    assert rows[-1]["val_loss"] == pytest.approx(then[-1]["val_loss"], abs=1e-5)
    weights = load_file(federation.checkpoint(len(rows), "first") / "model.safetensors")
    for tensor, values in read(federation, "first.weights.json").items():
        assert weights[tensor].flatten()[: len(values)].tolist() == pytest.approx(values, abs=1e-5), tensor


def check_ranking_goes_on(federation, rows, done):
    """The ratings go on from the recorded ones, and a miner's receipts of both versions agree with the ledger."""
    recorded = {miner["hotkey"]: miner["rating"] for miner in rows[done - 1]["miners"]}
    for miner in rows[done]["miners"]:
        assert miner["ranking"]["rating_before"] == recorded[miner["hotkey"]]
    asked = Counter(miner["hotkey"] for row in rows for miner in row["miners"])
    assert {line["hotkey"]: line["rounds"] for line in ranking(federation, "first")["miners"]} == asked
    receipts = federation.folder / "first.miners" / miner["hotkey"] / "receipts.jsonl"
    assert "agrees with 13 receipts" in output(federation, "ranking", "--run.dir", "first", "--receipts", receipts)
