"""The commands with which the owners of sites prepare to share their noise."""

import pytest

from fedgpt2.cli.main import main
from fedgpt2.config import Wallet
from fedgpt2.data.sites.members import read_members
from fedgpt2.protocol.identity.wallet import open_hotkey, site_wallet
from tests.model.families.models import save_model


@pytest.fixture
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for name in ("ours", "theirs"):
        lines = "".join(f"What follows {number}?,{number + 1}\n" for number in range(30))
        (tmp_path / f"{name}.csv").write_text(f"question,answer\n{lines}")
    return "ours.csv"


def test_the_printed_lines_have_the_keys_with_which_the_sites_join(rows, tmp_path, capsys):
    for name in ("ours", "theirs"):
        assert main(["key", "--data.own", f"{name}.csv", "--name", name, "--wallet.path", "keys"]) == 0
    (tmp_path / "members.txt").write_text(capsys.readouterr().out)
    members = read_members("members.txt")
    joining = open_hotkey(site_wallet(Wallet(path="keys"), str(tmp_path / rows)), create=False, notice=print)
    assert members.pop(joining.ss58_address) == "ours"
    assert list(members.values()) == ["theirs"]


@pytest.mark.parametrize(("flags", "cause"), [(["ours.csv"], "--name"), (["our.csv", "--name", "A"], "no such file")])
def test_no_line_is_printed_without_a_name_or_for_a_mistyped_file(rows, tmp_path, capsys, flags, cause):
    assert main(["key", "--wallet.path", "keys", "--data.own", *flags]) == 2
    assert cause in capsys.readouterr().err
    assert not (tmp_path / "keys").exists()


@pytest.mark.parametrize(
    "command",
    [
        ["plan", "--speeds", "500", "--lora.rank", "4"],
        ["data", "verify"],
        pytest.param(["doctor", "train", "--lora.rank", "4", "--device", "cpu"], marks=pytest.mark.slow),
    ],
    ids=lambda command: command[0],
)
@pytest.mark.parametrize("flag", [[], ["--terms.hostile", "1"]], ids=["without", "with"])
def test_the_least_rows_are_given_with_and_without_the_flag(rows, tmp_path, capsys, command, flag):
    model = str(save_model(tmp_path / "model"))
    main([*command, "--data.source", rows, "--model.init", model, "--data.sites", "10", *flag])
    (line,) = (each for each in capsys.readouterr().out.splitlines() if "--terms.hostile" in each and "1,329" in each)
    assert (line.index("443") < line.index("1,329")) == bool(flag)
