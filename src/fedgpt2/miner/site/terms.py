"""Show a run's terms to the owner of a site, and compare its rows with them. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from fedgpt2.config.privacy import DELTA
from fedgpt2.data.formats.base import Document
from fedgpt2.data.manifest import Manifest
from fedgpt2.errors import printable
from fedgpt2.model.chat.system import SystemMessage, system_of
from fedgpt2.model.chat.template import Chat, Message, Use
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.sites import Terms
from fedgpt2.reporting.observe.text import count, many
from fedgpt2.terminal import escaped

__all__ = ["Conformed", "conform", "members_line", "terms_lines"]

_SHOWN_ANSWERS = 5


def terms_lines(order: Order, run: Manifest, terms: Terms) -> list[str]:
    """Describe all that a site agrees to by answering `order`."""
    lora = order.model.lora
    trained = f"adapters of rank {lora.rank} on the base {lora.base[:8]}" if lora else "all of its weights"
    parameters = count(order.model.without_lora().spec().parameters)
    tokenizer = f"tokeniser {run.own_tokenizer.digest[:8]}" if run.own_tokenizer else "GPT-2's tokeniser"
    is_plain = run.template is None or run.template.built_in
    template = "the plain chat template" if is_plain or not run.template else f"template {run.template.digest()[:8]}"
    protection = "none, so the host can read your rows"
    if terms.epsilon is not None:
        protection = f"ε = {terms.epsilon:g} and δ = {DELTA:g} for each row"
    parts = {
        "model": f"{printable(terms.title)} ({parameters} parameters), {trained}",
        "text": f"{tokenizer}, and {template}",
        "members": _members(terms),
        "length": _length(terms),
        "privacy": protection,
        "system message": escaped(terms.system),
        "answers": _answers(terms.answers),
    }
    return [f"the terms of run {order.run_id[:8]}:", *(f"  {name}: {text}" for name, text in parts.items() if text)]


def members_line(terms: Terms) -> str:
    """Say who takes part after a change."""
    return f"the members have changed, and are now: {_members(terms)}"


def _members(terms: Terms) -> str:
    return ", ".join(printable(f"{name} ({hotkey[:8]})" if name else hotkey[:8]) for hotkey, name in terms.members)


def _length(terms: Terms) -> str:
    if terms.epochs:
        epochs = f"{terms.epochs:g} epoch{'s' * (terms.epochs != 1)}"
        return epochs if terms.epsilon is None else f"at most {epochs}"
    if terms.tokens:
        return f"{terms.tokens:,} tokens"
    return many(terms.rounds, "round") if terms.rounds else "not fixed"


def _answers(answers: Sequence[str]) -> str:
    further = f", and {len(answers) - _SHOWN_ANSWERS:,} more" if len(answers) > _SHOWN_ANSWERS else ""
    return ", ".join(map(printable, answers[:_SHOWN_ANSWERS])) + further


@dataclass
class Conformed:
    """Rows as the terms want them."""

    contents: list[Document | None] = field(default_factory=list)  # None for a row with an answer that is not listed
    # the places of rows in their files, by what differed
    unlisted: list[str] = field(default_factory=list)
    respelt: list[str] = field(default_factory=list)
    other_system: list[str] = field(default_factory=list)

    def differences(self) -> dict[str, str]:
        """Return each kind of difference that was found, and what a protected site does about it."""
        kinds = (
            (self.unlisted, "an answer that is not on the run's list", "they are left out"),
            (self.respelt, "an answer that the run's list spells otherwise", "they get that spelling"),
            (self.other_system, "another system message than the run's, or none", "they get the run's"),
        )
        return {f"{len(rows):,} of your rows (such as {rows[0]}) have {what}": how for rows, what, how in kinds if rows}


def conform(contents: Sequence[Document], terms: Terms) -> Conformed:
    """Give each conversation the system message of the `terms`, and their spelling of its answers."""
    listed = {_folded(answer): answer for answer in terms.answers}
    result = Conformed()
    for content in contents:
        result.contents.append(_conformed(content, terms, listed, result) if isinstance(content, Chat) else content)
    return result


def _conformed(chat: Chat, terms: Terms, listed: dict[str, str], found: Conformed) -> Chat | None:
    def is_answer(message: Message) -> bool:
        return message.role == "assistant" and message.use is Use.LEARNT and bool(listed and message.content)

    if any(is_answer(each) and _folded(each.content) not in listed for each in chat.messages):
        found.unlisted.append(chat.place)
        return None
    messages = [
        replace(each, content=listed[_folded(each.content)]) if is_answer(each) else each for each in chat.messages
    ]
    if messages != list(chat.messages):
        found.respelt.append(chat.place)
    chat = replace(chat, messages=messages)
    if not terms.system or system_of(chat) == terms.system:
        return chat
    found.other_system.append(chat.place)
    return SystemMessage(terms.system, replaces=True).added_to(chat)


def _folded(answer: str) -> str:
    return " ".join(answer.casefold().split())
