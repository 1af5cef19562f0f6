"""`fedgpt2 plan` for a run with sites."""

import json
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.errors import UsageError
from fedgpt2.miner.site.data_sets import account_file
from tests.model.families.models import save_model
from tests.support.sites import spend

RUN = {"data": {"sites": 3}, "tokens": 100_000_000, "step_tokens": 0}
PARAMETERS = 124e6  # of the default model


def test_a_round_carries_four_bits_a_weight_each_way_over_the_slowest_link() -> None:
    found = fedgpt2.forecast(speeds=["1e12"], down=["100"], up=["20"], delay=0, validator={"pause": 0}, **RUN)
    # the host's uplink carries the update twice
    assert found.round_seconds == pytest.approx(3 * 4 * PARAMETERS / 20e6, rel=0.1)
    assert 3600 * found.hours == pytest.approx(found.rounds * found.round_seconds, rel=0.01)
    assert (found.group_tokens, found.left_out) == (RUN["tokens"], {})


def test_a_slow_site_is_never_left_out_and_takes_as_long_as_its_data() -> None:
    def hours(*sizes: str) -> float:
        return fedgpt2.forecast(speeds=["1e6", "1e6", "1000"], sizes=sizes, local=3, **RUN).hours

    alone = RUN["tokens"] / 1000 / 3600
    assert hours() == pytest.approx(alone / 3, rel=0.1)
    assert hours("1", "1", "8") == pytest.approx(0.8 * alone, rel=0.1)


def test_the_hosts_file_stands_for_those_of_the_others(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("question,answer\n" + "".join(f"What follows {number}?,{number + 1}\n" for number in range(12)))
    flags = ["plan", "--speeds", "500", "--model.preset", "tiny", "--data.source", str(file), "--data.seq_len", "16"]

    def tokens(*further: str) -> int:
        assert main([*flags, "--json", *further]) == 0
        return json.loads(capsys.readouterr().out)["tokens"]

    assert tokens("--data.sites", "1") == 10 * 16  # two rows are held out
    assert tokens("--data.sites", "3", "--sizes", "2", "1", "5", "--epochs", "2") == 2 * 4 * 10 * 16
    assert main([*flags, "--data.sites", "3"]) == 0
    printed = capsys.readouterr().out
    assert "--sizes" in printed
    assert "mirror" not in printed


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"speeds": ["1", "2"]}, "--speeds has 2"),
        ({"sizes": ["1", "2"]}, "--sizes has 2"),
        ({"sizes": ["0"]}, "above 0"),
        ({"sizes": ["1"], "data": {}}, "add --data.sites"),
        ({"round": {"streaming": "on"}}, "--round.streaming on"),
        ({"validator": {"mirror": True}}, "--validator.mirror"),
        ({"epochs": 3}, "--data.source"),
    ],
)
def test_wrong_input_is_named(settings: dict[str, object], cause: str) -> None:
    with pytest.raises(UsageError, match=cause):
        fedgpt2.forecast(**{"speeds": ["1000"], **RUN, **settings})


def test_a_protected_run_has_few_rounds_and_several_epochs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("question,answer\n" + "".join(f"{number:03}?,yes\n" for number in range(100)))
    flags = ["--model.init", str(save_model(tmp_path / "base")), "--data.source", str(file), "--data.sites", "3"]

    def planned(*further: str) -> dict[str, int]:
        assert main(["plan", "--speeds", "500", "--lora.rank", "4", "--json", *flags, *further]) == 0
        return json.loads(capsys.readouterr().out)

    assert planned()["rounds"] == planned("--epochs", "3")["rounds"] == 54
    assert planned()["tokens"] == pytest.approx(3 * planned("--epochs", "3")["tokens"], abs=3)
    assert main(["data", "verify", *flags]) == 0
    assert "need at least 728" in capsys.readouterr().out
    assert main(["doctor", "train", *flags, "--device", "cpu", "--run.dir", str(tmp_path / "run")]) == 1
    assert "--lora.rank 64" in capsys.readouterr().out


def test_verify_says_how_a_sites_file_is_read_and_what_budget_it_lacks(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    file = tmp_path / "rows.csv"
    file.write_text("question,answer\n" + "".join(f"{number:03}?,yes\n" for number in range(100)))
    flags = ["--model.init", str(save_model(tmp_path / "base")), "--data.source", str(file), "--data.sites", "3"]

    def verified(*further: str) -> str:
        assert main(["data", "verify", *flags, *further]) == 0
        return capsys.readouterr().out

    fresh = verified()
    assert all(word in fresh for word in ("CSV", "question", "answer"))
    assert "spent nothing" in fresh
    assert not account_file().exists()

    spend(file, 8)
    assert "--privacy.epsilon 12.3" in verified()
    assert "next to nothing" not in verified("--privacy.epsilon", "12.3")
