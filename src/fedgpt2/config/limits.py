"""Settings that limit the memory and time that another machine can cost this one."""

from dataclasses import KW_ONLY, dataclass

from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Settings, setting


@dataclass(frozen=True)
class PeerLimits(Settings):
    """Limits on the memory and time that another program can cost this one."""

    message_bytes: int = setting(1 << 20, "maximum size of a JSON message, in bytes", least=4096)
    header_bytes: int = setting(1 << 20, "maximum size of a safetensors header, in bytes", least=4096)
    request_seconds: float = setting(10.0, "seconds allowed for a request without weights or gradients", least=0.1)
    progress_seconds: float = setting(30.0, "seconds without progress after which a transfer ends", least=0.1)
    _: KW_ONLY
    encrypt: str = setting("remote", "where to use TLS: remote (not on loopback), always, or never")

    def __post_init__(self) -> None:
        """Raise UsageError for an unknown value of `encrypt`."""
        super().__post_init__()
        if self.encrypt not in ("remote", "always", "never"):
            raise UsageError(f"--limits.encrypt {self.encrypt}: one of remote, always, never")

    def encrypts(self, *, loopback: bool = False) -> bool:
        """Whether to use TLS with a peer that can."""
        return self.encrypt == "always" or (self.encrypt == "remote" and not loopback)


@dataclass(frozen=True)
class MinerLimits(PeerLimits):
    """Limits on the memory and time that a validator can cost a miner."""

    model_parameters: int = setting(2_000_000_000, "maximum number of parameters of a model to accept", least=1)
    page_bytes: int = setting(
        1 << 30, "maximum bytes of training data to accept from a validator per round; 0: accept none", least=0
    )
    mirror_hosts: tuple[str, ...] = setting(
        (),
        "hosts in your own network from which a validator may have you download weights",
        note="Write each as the mirror's URL has it. Public addresses and the validator's own need no entry.",
    )
    turn_seconds: float = setting(
        600.0, "seconds after which an order fails as late if another validator waits", least=0.1
    )


@dataclass(frozen=True)
class Limits(PeerLimits):
    """Limits on the memory and time that a miner can cost a validator, and on the gradients that are accepted."""

    gradient_norm: float = setting(1e3, "maximum norm of a gradient; larger ones are refused", least=0, most=1e36)
