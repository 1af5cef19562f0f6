"""The rules by which files are read, and what a manifest must say of a text that was read by them."""

from dataclasses import dataclass, field
from typing import Any, Protocol, runtime_checkable

from fedgpt2.model.chat.system import SystemMessage
from fedgpt2.model.chat.template import ChatTemplate

__all__ = ["FREE_HEADER", "NO_SPLIT", "REVISED", "Reading", "Rules", "reading_of"]

# A manifest lists these as empty files, because released peers refuse further fields.
REVISED = "split of version 0.4"  # `Rules.revised` has made a difference
NO_SPLIT = "split off"  # all is trained on, and the held-out pools are copies
FREE_HEADER = "header of version 0.7"  # `Rules.free_headers` has made a difference


@dataclass(frozen=True)
class Rules:
    """What decides, beside the `--data.*` settings, which documents a file has."""

    former: bool = False  # only those of schemes 1 and 2, for a run that began with them
    cuts: bool = False  # whether running text is cut into documents of 2.5 kB, as `text:` asks
    template: ChatTemplate | None = None  # of conversations; None: to meet one raises ConversationsError
    whole: bool = False  # whether conversations keep their tools and their answers' spans; False: as in scheme 3
    revised: bool = True  # whether whole ones are split by kind and keep a column of reasoning; False: as in 0.3
    free_headers: bool = True  # whether the names in a CSV file's header may be any text; False: as before 0.7
    system: SystemMessage = field(default_factory=SystemMessage)  # only to measure a model; no cache's key has it


@dataclass(frozen=True)
class Reading:
    """How a text was read."""

    new_rules: bool = False  # whether schemes 1 and 2 read other documents from its files
    template: ChatTemplate | None = None  # the model's own, if it has rendered any of them
    released: bool = True  # whether the schemes before 4 accept it
    variables: dict[str, Any] = field(default_factory=dict, hash=False)  # of the template, in most conversations
    system: str = ""  # the system message that all conversations for training have


@runtime_checkable
class _Read(Protocol):
    @property
    def reading(self) -> Reading: ...


def reading_of(source: object) -> Reading:
    """Return how a `PageSource` was read; only a prepared one can differ from the default."""
    return source.reading if isinstance(source, _Read) else Reading()
