"""Settings of the frozen base of a LoRA run: which ones this machine takes from others, and whether it sends one."""

from dataclasses import dataclass

from fedgpt2.settings import Settings, setting

__all__ = ["BaseConsent", "BaseSharing"]


@dataclass(frozen=True)
class BaseConsent(Settings):
    """Base models on which this machine computes for a validator that trains adapters."""

    allow: tuple[str, ...] = setting(
        (),
        "private base models that may be used: OWNER/NAME (with your hub token), or a folder",
        note="A run directory stands for the base of that run. See lora.md.",
        paths=True,
    )
    max_gb: float = setting(
        0.0, "size limit of a base model's files, in GB; 0: four times the memory of the device", least=0
    )


@dataclass(frozen=True)
class BaseSharing(BaseConsent):
    """The base model below the adapters of a run."""

    share: bool = setting(
        False,
        "send the base model to miners and followers that cannot get it from the hub",
        note="They keep it, so its licence must allow that. See lora.md.",
    )
