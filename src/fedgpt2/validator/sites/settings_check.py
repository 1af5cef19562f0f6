"""Refuse settings that would change whether a run has sites, or what its sites have agreed to."""

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.config.privacy import TURN_OFF
from fedgpt2.errors import UsageError
from fedgpt2.run.directory import begun_manifest
from fedgpt2.run.settings import new_run_advice
from fedgpt2.setting_fields import Auto


def check_kind(config: ValidatorConfig) -> None:
    """Raise UsageError if `--data.sites` would give a begun run sites, or take them all away. Blocking.

    So it does for a new run with sites whose preset has no tokeniser, and for a begun one with another sequence length
    or protection.
    """
    begun = begun_manifest(config)
    if begun and begun.has_sites != bool(config.data.sites):
        kind = "with" if begun.has_sites else "without"
        raise UsageError(
            f"--data.sites {config.data.sites}: {config.run.dir} holds a run {kind} sites; {new_run_advice(config)}"
        )
    if begun and begun.is_protected != is_protected(config):
        change = "leave out --privacy.epsilon off" if begun.is_protected else f"to go on, {TURN_OFF}"
        kind = "a protected run" if begun.is_protected else "a run whose sites do not protect their rows"
        raise UsageError(f"{config.run.dir} holds {kind}; {change}; or {new_run_advice(config)}")
    typed = 0 if isinstance(config.data.seq_len, Auto) else config.data.seq_len
    if config.data.sites and begun and typed not in (0, begun.seq_len):
        raise UsageError(
            f"--data.seq_len {typed}: {config.run.dir} holds a run with sequences of {begun.seq_len:,} tokens; "
            f"leave it out, or {new_run_advice(config)}"
        )
    if config.data.sites and not begun and config.model.trained_vocabulary:
        raise UsageError(
            f"--model.preset {config.model.preset} does not work with --data.sites: its vocabulary would be learnt "
            "from one site's text; choose a preset with GPT-2's, such as nano, or a --model.init"
        )
