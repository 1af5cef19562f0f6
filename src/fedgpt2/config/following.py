"""Settings of the validators that follow a run's leader."""

from dataclasses import dataclass

from fedgpt2.settings import Settings, setting

__all__ = ["Followers"]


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
