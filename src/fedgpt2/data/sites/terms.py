"""The terms of a run with sites, and how a conversation is made to follow them. No I/O."""

from dataclasses import dataclass, field, replace
from functools import cached_property

import blake3
import msgspec
from msgspec import structs

from fedgpt2.data.manifest import Manifest
from fedgpt2.model.chat.messages import Chat, Message, SystemMessage, Use, system_of
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.sites import Terms
from fedgpt2.types import ModelShape

# What can be said of a record, each as the words after a number of records
UNLISTED = "have an answer that is not on the run's list"
RESPELT = "have an answer that the run's list spells otherwise"
OTHER_SYSTEM = "have another system message than the run's, or none"
NO_LISTED = "are plain text, although the run has a list of answers"
_CODE_GROUPS = 4  # of four digits; a host could find other terms for a much shorter code


@dataclass(frozen=True)
class RunTerms:
    """All that a site agrees to."""

    model: ModelShape
    manifest: Manifest  # with the template, and the name of the tokeniser
    terms: Terms
    tokenizer: Tokenizer = field(compare=False)

    @cached_property
    def digest(self) -> str:
        """A hash of all but the model's title and the members, and without protection the length of sequences.

        It has the keys of members that share their noise.
        """
        manifest = self.manifest if self.manifest.is_protected else replace(self.manifest, seq_len=1, longest=0)
        fixed = () if self.terms.hostile is None else self.terms.hotkeys
        terms = structs.replace(self.terms, members=tuple((hotkey, "") for hotkey in fixed), title="")
        return blake3.blake3(msgspec.json.encode([self.model, manifest.digest(), terms])).hexdigest()

    def agreement(self, run_id: str, host: str) -> str:
        """Return the digest that members sign with their keys: of these terms in one run of one `host`."""
        return blake3.blake3(msgspec.json.encode([run_id, host, self.digest])).hexdigest()

    @property
    def code(self) -> str:
        """The beginning of `digest`, as people compare it, such as 1f0c-92ab-77d3-04e1."""
        return "-".join(self.digest[4 * group : 4 * group + 4] for group in range(_CODE_GROUPS))


def conform(content: str | Chat, terms: Terms) -> tuple[str | Chat, list[str]]:
    """Give a conversation the system message of the `terms`, and their spelling of its answers.

    Returns it with what has differed, out of `UNLISTED`, `RESPELT`, `OTHER_SYSTEM` and `NO_LISTED`.
    """
    if isinstance(content, str):
        return content, [NO_LISTED] if terms.answers else []
    listed = terms.spellings

    def is_answer(message: Message) -> bool:
        return message.role == "assistant" and message.use is Use.LEARNT and bool(listed and message.content)

    def spelt(message: Message) -> Message:
        return structs.replace(message, content=listed.get(Terms.folded(message.content), message.content))

    messages = [spelt(each) if is_answer(each) else each for each in content.messages]
    differs = {
        UNLISTED: any(is_answer(each) and Terms.folded(each.content) not in listed for each in messages),
        RESPELT: messages != list(content.messages),
        OTHER_SYSTEM: bool(terms.system) and system_of(content) != terms.system,
    }
    chat = structs.replace(content, messages=messages)
    if terms.system:
        chat = SystemMessage(terms.system, replaces=True).added_to(chat)
    return chat, [what for what, applies in differs.items() if applies]
