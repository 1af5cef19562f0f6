"""A site's part in a protected run. All that leaves it is made here, by `count` and `step`. Blocking.

Whatever the host sends, one row changes a count by at most its weight, and a step's sum by a vector of at most that
norm, in one step of each epoch. The noise is scaled to that. No error depends on a row: one that cannot be used counts
as zero, and only the site's owner is told. docs/privacy.md has the whole argument.
"""

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

import blake3
import msgspec
import torch
from msgspec.structs import replace

from fedgpt2.config.data import DELTA
from fedgpt2.data.formats.base import Document
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packed import Example
from fedgpt2.data.rows import Row, fitted, tokenised
from fedgpt2.errors import Reason, Refused, printable
from fedgpt2.miner.site.account import RunRecord
from fedgpt2.model.chat.template import Chat, Message, SystemMessage, Use, system_of
from fedgpt2.model.head import Check
from fedgpt2.model.network import Network
from fedgpt2.model.state import FlatState
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.sites import Count, Schedule, Terms
from fedgpt2.reporting.observe.observer import OwnLoss
from fedgpt2.reporting.observe.text import count, loss, many
from fedgpt2.terminal import escaped
from fedgpt2.training.privacy.accounting import COUNT_SHARE, cost_of, count_noise
from fedgpt2.training.privacy.clipping import Clipper, second_factors
from fedgpt2.training.privacy.recipe import gaussian, is_next_to_none, noised, spent_share, standard_deviation


@dataclass(frozen=True)
class Examples:
    """A site's rows as one run reads them, by their keys."""

    training: Mapping[bytes, Example]
    held_out: Sequence[Example]
    conversations: frozenset[bytes]  # the keys of those that are no plain text
    files: bytes = b""  # a digest of all rows, also of those that the run cannot use


def prepared(
    rows: Sequence[Row],
    terms: Terms,
    run: Manifest,
    tokenizer: Tokenizer,
    *,
    seq_len: int,
    vocab_size: int,
    say: Callable[[str], None],
) -> Examples:
    """Render and tokenise each row by itself, and `say` at home what has become of them.

    `seq_len`: the most tokens that the run allows and the device holds. `vocab_size`: that of the model.
    """
    conformed = conform([row.content for row in rows], terms)
    for difference, treatment in conformed.differences().items():
        say(f"{difference}; {treatment}")
    kept = {row.key: content for row, content in zip(rows, conformed.contents, strict=True) if content is not None}
    whole = dict(zip(kept, tokenised(list(kept.values()), run, tokenizer), strict=True))
    usable = {key: example for key, each in whole.items() if (example := fitted(each, seq_len, vocab_size))}

    held_out = [usable[row.key] for row in rows if row.is_held_out and row.key in usable]
    training = {row.key: usable[row.key] for row in rows if not row.is_held_out and row.key in usable}
    say(f"{many(len(training), 'different row')} of yours can train, and {len(held_out):,} are held out")
    if cut := sum(each is not None and len(each) > seq_len + 1 for each in whole.values()):
        say(f"{cut:,} of your rows are longer than {seq_len:,} tokens, so they are cut")
    if unusable := len(kept) - len(usable):
        say(f"{unusable:,} of your rows are left out: they have nothing to learn, or the run's template fails on them")
    conversations = frozenset(key for key, content in kept.items() if isinstance(content, Chat))
    files = blake3.blake3(b"".join(row.key for row in rows if not row.is_held_out)).digest()
    return Examples(training, held_out, conversations, files)


@dataclass
class ProtectedRun:
    """Its methods raise Refused, DiskFullError or RunDirectoryError, but never because of what a row contains."""

    terms: Terms
    examples: Examples
    record: RunRecord
    clipper: Clipper
    say: Callable[[str], None]  # at home
    _paid: tuple[Schedule, int] | None = None  # with the epochs
    _weights: Mapping[bytes, float] = field(default_factory=dict)  # of the rows, in the last of these epochs
    _has_told_of_failures: bool = False

    @cached_property
    def _epsilon(self) -> float:
        return self.terms.epsilon or math.nan

    def count(self) -> Count:
        """Return the noised number of rows. They pay for it once; a repeat gets the same."""
        return msgspec.json.decode(self.record.count(self.examples.files, self._new_count), type=Count)

    def _new_count(self) -> bytes:
        account, cost = self.record.account, cost_of(self._epsilon)
        weights = account.affordable(self.examples.training, cost)
        if line := account.shortage(weights, cost):
            self.say(line)
        weights = account.charge(weights, COUNT_SHARE * cost)
        # Each row is in one of two counts, so both together cost as much as one.
        chats = math.fsum(weight for key, weight in weights.items() if key in self.examples.conversations)
        plain = math.fsum(weight for key, weight in weights.items() if key not in self.examples.conversations)
        noise = count_noise(self._epsilon) * gaussian(secrets.token_bytes(32), "count", 2)
        counts = [round(exact + drawn) for exact, drawn in zip((chats, plain), noise.tolist(), strict=True)]
        chats, plain = (0 if is_next_to_none(each, self._epsilon) else each for each in counts)
        return msgspec.json.encode(Count(rows=chats + plain, conversations=bool(chats)))

    def step(self, step: int, schedule: Schedule, model: Network, out: FlatState, check: Check) -> None:
        """Write the answer for `step`, counted from 1, to `out`: the stored one, or else a new one, once it is stored.

        `model`: has the host's weights. `check`: raises to cancel the work, which then leaves no trace.
        """
        cost = (1 - COUNT_SHARE) * cost_of(self._epsilon)
        deviation = standard_deviation(schedule, cost)
        if not (1 <= step <= schedule.steps and schedule.epochs <= self.terms.epochs and 1e-9 < deviation < 1e9):
            raise Refused(Reason.WRONG_ASSIGNMENT, f"step {step} or its schedule is not within the run's terms")
        self.clipper.try_out(model)
        self._pay(schedule, cost, epochs=-(-step // schedule.steps_per_epoch))
        weights = self._weights

        content = self.record.answer(step)
        if content is None:
            place = (step - 1) % schedule.steps_per_epoch
            if not place:
                self.measure(model, check, epochs=step // schedule.steps_per_epoch if step > 1 else 0)
            keys = [key for key in self.examples.training if self.place(key, schedule) == place and weights.get(key)]
            rows = [self.examples.training[key] for key in keys]
            summed = self.clipper.sum(model, rows, [weights[key] for key in keys], check)
            self._tell_of_failures(summed.failed, step)
            parts = (
                noised(total, self.record.key, name, step=step, schedule=schedule, deviation=deviation) / schedule.batch
                for name, total in summed.tensors.items()
            )
            content = b"".join(part.bfloat16().view(torch.int16).numpy().tobytes() for part in parts)
            self.record.keep_answer(step, content)

        views = [out.views[name] for name in second_factors(model.shape)]
        values = torch.split(
            torch.frombuffer(bytearray(content), dtype=torch.bfloat16), [view.numel() for view in views]
        )
        out.flat.zero_()
        for view, part in zip(views, values, strict=True):
            view.copy_(part.view_as(view))

    def measure(self, model: Network, check: Check, *, epochs: int | None = None) -> None:
        """Tell the site's owner its validation loss after so many `epochs`; None: at the end. Nothing is sent."""
        if not self.examples.held_out:
            return
        now = self.clipper.mean_loss(model, self.examples.held_out, check)
        first = self.record.first_loss(now)
        if epochs is None:
            line = f"on your held-out rows, the loss was {loss(first)} when you joined, and is {loss(now)} now"
        else:
            when = f"after {many(epochs, 'epoch')}" if epochs else "before training"
            line = f"on your held-out rows, the loss is {loss(now)} {when}; it stays at home"
        self.say(OwnLoss(line, now, epochs))

    def place(self, key: bytes, schedule: Schedule) -> int:
        """Return the step of each epoch, counted from 0, that has the row `key`."""
        drawn = blake3.blake3(b"place " + key, key=self.record.key).digest(8)
        return int.from_bytes(drawn, "little") % schedule.steps_per_epoch

    def _pay(self, schedule: Schedule, cost: float, epochs: int) -> None:
        """Let the rows have paid for so many `epochs` of a run that has this `cost`, and note their weights."""
        if self._paid == (schedule, epochs):
            return
        training = self.examples.training
        weights = self.record.pay(msgspec.json.encode(schedule), training, cost, spent_share(schedule, epochs))
        if self._paid is None:
            self.say(f"the run has {many(schedule.epochs, 'epoch')} in {many(schedule.steps, 'round')}")
            if changed := len(weights.keys() ^ training.keys()):
                self.say(
                    f"{changed:,} of your rows were added, changed or removed since the run began, and take no part; "
                    "restore your files, or use the new rows in a new run"
                )
        if ended := sum(not weight and self._weights.get(key) != 0 for key, weight in weights.items()):
            self.say(f"{ended:,} of your rows have no budget left, and take no part from epoch {epochs} on")
        self._paid, self._weights = (schedule, epochs), weights

    def _tell_of_failures(self, failed: int, step: int) -> None:
        if failed and not self._has_told_of_failures:
            self._has_told_of_failures = True
            self.say(f"round {step}: {failed:,} of your rows count as zero: they overflow, or exceed the memory")


# --- Show a run's terms to the owner of a site, and compare its rows with them. No I/O.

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
