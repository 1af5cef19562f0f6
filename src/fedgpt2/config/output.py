"""Settings of how a program shows its progress: the live page, metrics and printed lines."""

from dataclasses import dataclass

from fedgpt2.setting_fields import Settings, setting


@dataclass(frozen=True)
class Dashboard(Settings):
    """The live page of a run, which a validator serves for web browsers."""

    port: int = setting(
        8090, "port of the live page; 0: none; auto: 8090, or a free one if that is in use", least=0, most=65535
    )
    host: str = setting("127.0.0.1", "address to bind")


@dataclass(frozen=True)
class Metrics(Settings):
    """A miner's metrics for Prometheus. Those of a validator are at the address of its live page."""

    port: int = setting(0, "port on which Prometheus finds the miner's metrics; 0: none", least=0, most=65535)
    host: str = setting("127.0.0.1", "address to bind", note="Whoever reaches it can read the metrics.")


@dataclass(frozen=True)
class Log(Settings):
    """What the program prints while it runs."""

    format: str = setting("auto", "what to print: lines, json, or auto (on a terminal, a live display of the run)")
