"""Settings of `fedgpt2 invite`."""

from dataclasses import dataclass

from fedgpt2.settings import setting

__all__ = ["InviteSettings"]


@dataclass(frozen=True)
class InviteSettings:
    """Settings of `fedgpt2 invite`."""

    run_dir: str = setting("runs", "run directory, or a folder of runs", flag="run.dir")
    people: int = setting(1, "number of miners that may use the link", least=1, most=10_000)
    note: str = setting("", "for whom the link is")
    text: bool = setting(False, "send them the text")
    own_copy: bool = setting(False, "do not send them the text")
    address: str = setting("", "public HOST:PORT of the validator")
    list: bool = setting(False, "show the links")
    withdraw: tuple[str, ...] = setting((), "numbers of links to end, with their miners")
