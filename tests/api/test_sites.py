"""Sites from Python, the commands that read their run, and the settings that cannot work with them."""

import json
import re
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.config import DataSource, Wallet
from fedgpt2.data.formats.open_file import OpenFile
from fedgpt2.errors import UsageError
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.system.free_ports import free_ports
from tests.api.test_join import Seen, until
from tests.support.pasting import pasted
from tests.support.sites import code_in

QUIET = {"device": "cpu", "observer": fedgpt2.Observer()}
MODEL = "1x2x8x32"


@pytest.fixture(autouse=True, scope="module")
def _unprotected():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FEDGPT2_PRIVACY__EPSILON", "off")
        yield


def records(count):
    return [{"question": f"What follows {number}?", "answer": str(number + 1)} for number in range(count)]


SMALL = records(11)[6:]  # none of their questions is drawn to be held out


def write(file, count):
    file.write_text("".join(json.dumps(record) + "\n" for record in records(count)))
    return file


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A validator's run with two sites: one has 40 rows in a file, and the other 5 in memory."""
    folder = tmp_path_factory.mktemp("sites")
    validator = open_hotkey(Wallet(path=str(folder / "wallets")), create=True, notice=print)

    seen = Seen()
    ports = dict(zip(("large", "small"), free_ports(2), strict=True))

    def site(name, own):
        wallet = {"path": folder / "wallets", "hotkey": name}
        axon = {"port": ports[name], "validators": [validator.ss58_address]}
        terms = {"code": until(lambda: code_in(" ".join(seen.announced)))}
        return fedgpt2.start_miner(
            data={"own": own}, wallet=wallet, axon=axon, terms=terms, run={"dir": folder}, **QUIET
        )

    with ThreadPoolExecutor(1) as threads:
        validating = threads.submit(
            fedgpt2.run_validator,
            data={"sites": 2, "source": write(folder / "example.jsonl", 30)},
            axons=list(map(str, ports.values())),
            model={"preset": MODEL},
            epochs=1,
            wallet={"path": folder / "wallets"},
            run={"dir": folder / "run", "threads": 1},
            device="cpu",
            observer=seen,
        )
        with site("large", write(folder / "large.jsonl", 40)), site("small", SMALL):
            return validating.result()


def refusal(capsys, *argv):
    """Return the last line of a command that must be refused."""
    assert main([str(word) for word in argv]) == 2
    return capsys.readouterr().err.splitlines()[-1]


def test_only_the_sites_rows_are_trained_on_and_not_the_validators_example(run):
    *_, last = run.records()
    assert sorted(site.dealt for site in last.sites) == [5, 35]


def test_a_site_finds_its_validation_loss_again_in_any_export(run, tmp_path):
    export = fedgpt2.export(run, tmp_path / "model")
    found = fedgpt2.evaluate(export, run.path.parent / "large.jsonl", only_held_out=True)
    assert found.loss == pytest.approx(run.val_loss()[export.round], rel=1e-4)


@pytest.mark.parametrize("answers", [True, False])
def test_evaluate_takes_no_trained_rows_for_held_out_ones(run, answers):
    with pytest.raises(UsageError, match=r"--data\.source"):  # the validator's example is no site's file
        fedgpt2.evaluate(run, only_held_out=True, answers=answers)
    with pytest.raises(UsageError, match="holds nothing out"):
        fedgpt2.evaluate(run, SMALL, only_held_out=True, answers=answers)
    without = DataSource(str(run.path.parent / "large.jsonl"), held_out="off")
    with pytest.raises(UsageError, match="holds nothing out"):
        fedgpt2.evaluate(run, without, only_held_out=True, answers=answers)


@pytest.mark.parametrize("command", ["ranking --replay", "sample --chat --prompt Hi --tokens 1", "backup --out copy"])
def test_commands_read_the_run(run, command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main([*command.split(), "--run.dir", str(run.path)]) == 0


def test_data_show_says_that_the_sites_have_the_sequences(run, capsys):
    assert "sites" in refusal(capsys, "data", "show", 1, 0, "--run.dir", run.path)


def test_doctor_reads_a_resumed_run_and_tries_no_round(run, tmp_path, capsys):
    copy = shutil.copytree(run.path, tmp_path / "run")
    flags = ["doctor", "validator", "--device", "cpu", "--run.dir", str(copy), "--json"]
    flags += ["--wallet.path", str(run.path.parent / "wallets"), "--validator.invite"]
    flags += ["--validator.port", str(*free_ports(1))]

    def findings(*further):
        main([*flags, *further])
        return {each["check"]: each["severity"] for each in json.loads(capsys.readouterr().out)["findings"]}

    found = findings()
    assert (found["text"], found["round"]) == ("ok", "note")
    assert findings("--data.sites", "0")["text"] == "error"


def test_a_file_that_only_a_site_can_train_on_passes_the_checks(tmp_path, capsys):
    (tmp_path / "few.txt").write_text("A brief text.")
    flags = ["--data.source", str(tmp_path / "few.txt"), "--model.preset", MODEL, "--device", "cpu"]
    for command in (["data", "verify"], ["doctor", "train", "--run.dir", str(tmp_path / "run")]):
        assert main([*command, *flags]) == 1
        assert main([*command, *flags, "--data.sites", "3"]) == 0
    assert "only trains" in capsys.readouterr().out


def test_doctor_reads_a_sites_file_and_makes_the_key_with_which_it_joins(tmp_path, capsys):
    flags = ["doctor", "join", "--device", "cpu", "--model.preset", MODEL, "--wallet.path", str(tmp_path / "wallets")]
    flags += ["--run.dir", str(tmp_path), "--data.own", str(write(tmp_path / "own.jsonl", 5))]
    assert main([*flags, "--data.column", "question,reply"]) == 1
    assert "question, answer" in capsys.readouterr().out
    assert main([*flags, "--data.question", "Say: {question}", "--data.answer", "{reply}"]) == 1
    assert "no column reply, it has question, answer" in capsys.readouterr().out
    assert [key.name[:5] for key in (tmp_path / "wallets").glob("*/hotkeys/*pub.txt")] == ["site-"]


@pytest.mark.parametrize("command", ["train", "validator", "doctor train"])
@pytest.mark.parametrize(
    "flags",
    [
        "--round.streaming on",
        "--chain.netuid 7 --chain.network ws://127.0.0.1:{port}",
        "--followers.port {port}",
        "--mirror.url http://127.0.0.1:{port}",
        "--mirror.store file://{folder}/mirror",
        "--data.share",
        "--model.vocabulary 512",
        "--aggregation.rule median",
        "--ranking.rule verified",
    ],
)
def test_what_cannot_work_with_sites_is_refused_before_the_start(command, flags, tmp_path, capsys):
    run = ["--data.source", write(tmp_path / "own.jsonl", 5), "--run.dir", tmp_path / "run", "--device", "cpu"]
    flags = flags.format(port=free_ports(1)[0], folder=tmp_path)
    line = refusal(capsys, *command.split(), *run, "--data.sites", 3, *flags.split())
    assert flags.split()[0] in line
    assert "--data.sites" in line
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"data": {"sites": 2}}, "--data.source"),
        ({"data": {"source": "sample", "without": ["5Grw"]}}, "--data.sites"),
        ({"data": {"source": "sample", "sites": 2}, "model": {"preset": "scale"}}, "vocabulary"),
        ({"data": {"source": "sample", "sites": 2}, "miners": 2}, "--miners"),
    ],
)
def test_python_refuses_the_same(settings, cause, tmp_path):
    with pytest.raises(UsageError, match=cause):
        fedgpt2.train(run={"dir": tmp_path}, **settings, **QUIET)


@pytest.mark.parametrize("flags", ["--data.source sample", "--limits.encrypt never", "--axon.proxies"])
def test_what_cannot_work_at_a_site_is_refused_before_the_start(flags, tmp_path, capsys):
    own = write(tmp_path / "own.jsonl", 5)
    line = refusal(capsys, "miner", "--device", "cpu", "--data.own", own, *flags.split())
    assert flags.split()[0] in line
    assert "--data.own" in line


def test_a_host_that_types_the_flag_of_a_site_learns_its_own(capsys):
    assert "--data.source" in refusal(capsys, "train", "--data.sites", 2, "--data.own", "mine.csv")


@pytest.mark.slow
def test_a_host_with_few_records_trains_from_python_and_goes_on_from_a_backup(tmp_path, capsys):
    common = {"wallet": {"path": tmp_path / "wallets"}, "validator": {"port": free_ports(1)[0]}, "device": "cpu"}
    data = {"source": records(5), "sites": 1}
    run = fedgpt2.train(data=data, model={"preset": MODEL}, rounds=1, run={"dir": tmp_path / "run"}, **common)
    (advice,) = re.findall("fedgpt2 evaluate.*", capsys.readouterr().out)
    assert main(pasted(advice)[1:]) == 0
    assert "--only_held_out" not in capsys.readouterr().err  # which could not work

    fedgpt2.backup(run, tmp_path / "copy")
    shutil.rmtree(run.path)
    first, second = fedgpt2.train(rounds=2, run={"dir": tmp_path / "copy"}, **common).records()
    assert [site.hotkey for site in second.sites] == [site.hotkey for site in first.sites]
    assert second.sites[0].dealt > first.sites[0].dealt


def test_a_site_that_names_no_validator_is_refused(tmp_path, capsys):
    own = write(tmp_path / "own.jsonl", 5)
    assert "--axon.validators" in refusal(capsys, "miner", "--device", "cpu", "--data.own", own)


def test_a_begun_run_refuses_another_sequence_length(run, capsys):
    line = refusal(capsys, "validator", "--run.dir", run.path, "--axons", 1, "--device", "cpu", "--data.seq_len", 5)
    assert "--data.seq_len 5" in line
    assert "--model.init" in line


@pytest.mark.slow
def test_each_site_prompts_the_model_with_its_own_system_message_which_the_export_lacks(tmp_path, monkeypatch):
    def rows(system):
        return [{"system": system, **record} for record in records(5)]

    def settings(name):
        return {"wallet": {"path": tmp_path / name}, "run": {"dir": tmp_path / name / "run", "threads": 1}}

    monkeypatch.chdir(tmp_path)
    seen = Seen()
    host = settings("host") | {"device": "cpu", "observer": seen, "model": {"preset": MODEL}, "rounds": 1}
    host |= {"validator": {"host": "127.0.0.1", "port": free_ports(1)[0]}, "dashboard": {"port": 0}}
    with ThreadPoolExecutor(1) as threads:
        training = threads.submit(fedgpt2.train, data={"source": rows("Be a host."), "sites": 2}, **host)
        link = until(lambda: re.search(r"fedgpt2://\S+", " ".join(seen.announced)))[0]
        guest = settings("guest") | {"validator": link, "data": {"own": rows("Be a guest.")}, "keep": "models"}
        with pytest.raises(UsageError, match=r"--terms\.code") as refused:
            fedgpt2.run_miner(**guest)
        assert not list(tmp_path.glob("guest/**/sent.log"))
        fedgpt2.run_miner(terms={"code": code_in(str(refused.value))}, **guest)
        run = training.result()

    (received,) = tmp_path.glob("models/run-*")
    merged = fedgpt2.export(received, "merged")
    systems = [open_any(each).usage.extras.system for each in (run, run.path / "export", received, merged)]
    assert systems == ["Be a host.", "", "Be a guest.", "Be a guest."]
    assert "Be a guest." in (merged.path / "Modelfile").read_text()


@pytest.mark.slow
def test_a_host_keeps_its_own_records(tmp_path, monkeypatch):
    def asked():
        return [row.question for row in fedgpt2.evaluate(run, answers=True, baseline="none", tokens=1).rows]

    common = {"wallet": {"path": tmp_path / "wallets"}, "validator": {"port": free_ports(1)[0]}, **QUIET}
    common |= {"run": {"dir": tmp_path / "run"}}
    file = write(tmp_path / "own.jsonl", 80)
    run = fedgpt2.train(data={"source": file, "sites": 1}, model={"preset": MODEL}, rounds=1, **common)
    before = asked()

    file.unlink()
    with monkeypatch.context() as patch:
        patch.delattr(OpenFile, "_read")
        fedgpt2.train(rounds=2, data={"cache": tmp_path / "cache"}, **common)
        assert asked() == before != []

    write(file, 200)
    assert len(asked()) > len(before)
