"""`fedgpt2 validator --follow` with real miners: the follower's folder continues the run without the leader's."""

import shutil

from fedgpt2.config import Wallet
from fedgpt2.identity.wallet import open_hotkey

from .federation import free_port


def hotkey_of(federation, name):
    wallet = Wallet("validator", name, str(federation.wallets))
    return open_hotkey(wallet, create=True, notice=print).ss58_address


def test_a_follower_ends_with_the_run_and_its_folder_leads_on(federation, miners):
    port, leading, following = free_port(), hotkey_of(federation, "default"), hotkey_of(federation, "follower")
    own = ["validator", "--wallet.name", "validator", "--wallet.hotkey", "follower", *federation.common()]
    own += ["--run.dir", federation.folder / "copy", "--axons", *(miner.port for miner in miners)]
    follower = federation.start("follower", [*own, "--follow", f"{leading}@127.0.0.1:{port}"])
    follower.wait_for("trying again")
    serving = ["--followers.port", port, "--followers.host", "127.0.0.1", "--followers.hotkeys", following]
    leader = federation.validator(miners, *serving, "--codec.profile", "lan", rounds=4)
    leader.wait_for(f"--follow {leading}@127.0.0.1:{port}")
    leader.ended()
    follower.ended()
    rows = federation.rows()
    assert [row["model"] for row in federation.rows("copy")] == [row["model"] for row in rows]
    assert not (federation.folder / "copy" / "evidence").exists()

    shutil.rmtree(federation.folder / "run")
    federation.start("successor", [*own, "--rounds", 5]).ended()
    last = federation.rows("copy")[-1]
    assert (last["round"], last["parent"], last["tokens"]) == (5, rows[-1]["model"], rows[-1]["tokens"])
