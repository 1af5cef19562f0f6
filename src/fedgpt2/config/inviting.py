"""Settings of `fedgpt2 invite`."""

from dataclasses import dataclass

from fedgpt2.settings import setting

__all__ = ["InviteSettings"]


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
