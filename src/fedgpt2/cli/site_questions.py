"""Ask a protected site's owner, at the terminal, what only they can know of their data."""

import os
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from fedgpt2.config import MinerConfig, Privacy, TrainConfig
from fedgpt2.config.data import NO_PERSON
from fedgpt2.data.sites.own_records import UnitNotNamedError
from fedgpt2.miner.site.data_sets import OverlapError
from fedgpt2.miner.site.sealing import UnitAsBeforeError
from fedgpt2.terminal import escaped, shell_flags

C = TypeVar("C", MinerConfig, TrainConfig)


def can_ask() -> bool:
    """Whether a person reads the output, and can type an answer. A background job would be halted for reading."""
    try:
        return sys.stdin.isatty() and sys.stdout.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # the terminal is not that of this session, as after setsid
        return False


def ask(question: str) -> str:
    """Return the typed answer. Raises EOFError."""
    print(question, end="", flush=True)  # `input` would write it to stderr, which may be a file
    return input("").strip()


def answered(config: C, try_sealing: Callable[[C], object]) -> C:
    """Return the settings with the owner's answers to all that `try_sealing` finds open. Raises what that does."""
    while True:
        try:
            try_sealing(config)
        except UnitAsBeforeError as error:
            print(escaped(f"{error.finding}: {shell_flags({'--data.person': error.person})}"))
            config = replace(config, data=replace(config.data, person=error.person))
        except UnitNotNamedError as error:
            print(escaped(f"{error.finding}."))
            question = f"Which column says whom a record is about? If each is about somebody else, type {NO_PERSON}: "
            config = replace(config, data=replace(config.data, person=_answer(question, error)))
        except OverlapError as error:
            privacy: Privacy = config.privacy
            for name, finding, verdict in error.overlaps:
                print(escaped(f"{error.source} {finding}."))
                apart: list[str] = [each for each in privacy.apart_from if name not in (each, each.rpartition(":")[0])]
                if _answer("Is it the same data, which inherits what is spent? [y/n] ", error, "y yes n no")[0] == "y":
                    privacy = replace(privacy, same_as=(*privacy.same_as, name), apart_from=tuple(apart))
                else:
                    privacy = replace(privacy, apart_from=(*apart, verdict))
            config = replace(config, privacy=privacy)
        else:
            return config


def _answer(question: str, unanswered: Exception, choices: str = "") -> str:
    """Ask until there is an answer, which is one of the words `choices` if there are any. Raises `unanswered`."""
    while True:
        try:
            answer = ask(question)
        except EOFError:
            print()
            raise unanswered from None
        if answer.lower() in choices.split() if choices else answer:
            return answer.lower() if choices else answer
