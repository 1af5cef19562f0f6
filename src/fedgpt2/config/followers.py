"""Settings of a run with several validators: how they follow its leader, and how they take over from it."""

from dataclasses import dataclass

from fedgpt2.config.network import Wallet
from fedgpt2.setting_fields import Settings, setting


@dataclass(frozen=True)
class Followers(Settings):
    """The other validators of a run, which check its leader."""

    port: int = setting(
        0, "port on which followers fetch the rounds; 0: none", note="See followers.md.", least=0, most=65535
    )
    host: str = setting("0.0.0.0", "address to bind")  # noqa: S104  (followers are on other machines)
    hotkeys: tuple[str, ...] = setting(
        (),
        "validators that may use this port: HOTKEY or HOTKEY@HOST:PORT",
        note="See followers.md.",
    )
    wait_seconds: float = setting(
        60.0, "maximum seconds to delay the miners' receipts until all followers have the round", least=0
    )
    keep_gb: float = setting(16.0, "maximum GB of recent rounds that the leader keeps for slow followers", least=0)


@dataclass(frozen=True)
class Takeover(Settings):
    """The validators of which one leads the run, and how that one is chosen."""

    validators: tuple[str, ...] = setting(
        (),
        "all validators that may lead this run, this one included: HOTKEY@HOST:PORT",
        note="Followers use the next port, unless `--followers.port` is set. See followers.md.",
    )
    etcd: tuple[str, ...] = setting((), "addresses of an etcd cluster that chooses the leader: http(s)://HOST:PORT")
    etcd_tls: str = setting("", "folder with ca.crt for an https etcd, and tls.crt and tls.key if it checks clients")
    name: str = setting("default", "name of the run in etcd or on the chain; runs that share an etcd need other names")
    lease: int = setting(10, "seconds without a heartbeat after which the leader is replaced", least=2, most=3600)


@dataclass(frozen=True)
class PromoteSettings:
    """Settings of `fedgpt2 promote`."""

    validator: str = setting(
        "", "the validator that is to lead: its PORT or HOST:PORT in --takeover.validators (required)", common=True
    )
    wallet: Wallet = Wallet()  # noqa: RUF009  (it is immutable)
    term: int = setting(0, "minimum number of the new leader's term; 0: one more than the last", least=0, most=2**52)
    force: bool = setting(False, "promote it even if it lacks rounds that another validator has", common=True)
