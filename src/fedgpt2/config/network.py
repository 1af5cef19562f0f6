"""Settings of how machines identify and reach each other: wallet, addresses, invitations, mirror and subnet."""

import ipaddress
from dataclasses import dataclass

from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, auto, setting


def is_loopback(host: str) -> bool:
    """Whether `host` is a loopback address: localhost, 127.0.0.0/8 or ::1."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


@dataclass(frozen=True)
class Wallet(Settings):
    """Bittensor wallet. Its hotkey, a key pair, signs every message."""

    name: str = setting("default", "name of the Bittensor wallet", common=True)
    hotkey: str = setting("default", "name of the hotkey in the wallet; this key signs all messages", common=True)
    path: str = setting("~/.bittensor/wallets", "folder that holds the wallets")


@dataclass(frozen=True)
class Axon(Settings):
    """Address on which a miner listens, and validators that it accepts."""

    port: int = setting(8091, "port to listen on; 0: any free port", common=True, least=0, most=65535)
    host: str = setting("127.0.0.1", "address to bind; --axon.validators is required except on loopback", common=True)
    validators: tuple[str, ...] = setting(
        (),
        "hotkeys of the validators to work for; empty: any (allowed only on loopback)",
        common=True,
        note="On a subnet, empty means those with a permit and enough stake.",
    )
    proxies: bool = setting(False, "accept requests that came through a proxy (Forwarded, X-Forwarded-* or Via header)")
    details: bool = setting(
        False,
        "send validators the full text of errors, which may name your files and quote your data",
        note="`train` sets it for its own miners.",
    )


@dataclass(frozen=True)
class Axons(Settings):
    """Miners a validator works with."""

    addresses: tuple[str, ...] = setting(
        (),
        "miners to train with: PORT, HOST:PORT or HOTKEY@HOST:PORT",
        common=True,
        note="A HOTKEY alone stands for a miner that connects itself; this needs `--validator.port`.",
    )
    own: tuple[str, ...] = setting(
        (),
        "miners among --axons that you run yourself; rounds with only these are not audited",
        note="`train` adds its own miners.",
    )
    accept_new: bool = setting(False, "accept a changed hotkey at the address of a known miner")
    wait_seconds: float = setting(
        auto(60.0),
        "seconds that a new run waits for enough miners and a first gradient before it gives up",
        least=0,
    )
    shared_memory: bool = setting(True, "exchange large models in shared memory with your miners on this machine")


@dataclass(frozen=True)
class ReversePort(Settings):
    """The validator's port for miners that it cannot reach."""

    port: int = setting(
        0, "port on which miners connect to the validator (with --validator or join); 0: none", least=0, most=65535
    )
    host: str = setting("::", "address to bind; :: stands for all addresses, of IPv4 and IPv6")
    proxies: bool = setting(False, "accept connections that came through a reverse proxy; a run with links always does")
    invite: bool = setting(False, "accept miners that have an invitation link, and print one", note="See join.md.")
    address: str = setting("", "public HOST:PORT to put into invitation links; empty: this machine's address")
    share_model: bool = setting(False, "send the other machines the model when the run ends or is stopped")
    relay: str = setting(
        "",
        "make links work from any network: public (a third party's relays), a relay's URL, or off",
        note="Empty: as at the run's last start, and off in a new run. See join.md.",
    )


@dataclass(frozen=True)
class MirrorStore(Settings):
    """Copies of the weights that miners download, so that the validator sends less."""

    store: str = setting(
        "",
        "where the validator copies the weights: s3://BUCKET/FOLDER, gs://, az:// or file:///FOLDER",
        note="The environment has the credentials, such as `AWS_ACCESS_KEY_ID`.",
    )
    url: str = setting("", "public address of these copies; without it, miners get signed URLs of the bucket")


@dataclass(frozen=True)
class Chain(Settings):
    """A subnet of a Bittensor chain, through which validators find and pay miners."""

    netuid: int = setting(
        0,
        "number of the subnet on which miners and validators find each other; 0: none",
        note="See subnet.md.",
        least=0,
        most=65535,
    )
    network: str = setting(
        "",
        "chain of the subnet: test, finney (the main chain, with real money), or ws://HOST:PORT",
        note="`--chain.netuid` requires it.",
    )
    poll_seconds: float = setting(60.0, "seconds between two requests for the list of miners and validators", least=0.1)
    request_seconds: float = setting(60.0, "seconds allowed for a request to the chain", least=0.1)

    def __post_init__(self) -> None:
        """Raise UsageError if only one of subnet and chain is named."""
        super().__post_init__()
        if self.netuid and not self.network:
            raise UsageError(f"--chain.netuid {self.netuid}: also name the chain, for example --chain.network test")
        if self.network and not self.netuid:
            raise UsageError(f"--chain.network {self.network}: also name the subnet with --chain.netuid")


@dataclass(frozen=True)
class MinerChain(Chain):
    """The subnet, and the address that a miner publishes there."""

    axon: str = setting(
        "",
        "HOST:PORT under which validators reach this miner; empty: this machine, --axon.port",
        note="A name is published anew whenever its address changes.",
    )
    min_stake: float = setting(
        0.01, "work only for validators with at least this share of all validators' stake", least=0, most=1
    )


@dataclass(frozen=True)
class InviteSettings:
    """Settings of `fedgpt2 invite`."""

    run_dir: str = setting("runs", "run directory, or a folder of runs", flag="run.dir")
    people: int = setting(1, "number of miners that may use the link", least=1, most=10_000)
    note: str = setting("", "note on who gets the link; --list shows it")
    text: bool = setting(False, "send training data to the miners that use the link")
    own_copy: bool = setting(False, "send no training data; the miners have their own copy of the data set")
    address: str = setting("", "public HOST:PORT of the validator")
    list: bool = setting(False, "list the run's links and who has used them")
    withdraw: tuple[str, ...] = setting((), "numbers of the links to withdraw; their miners are removed from the run")
    relay: str = setting("", "make links work from any network: public (a third party's relays), a relay's URL, or off")
