"""Three ways in which a host looks for a rare word in what a site sends.

    python -m tests.training.privacy.attacks BASE

Each row has a secret word from a list of 50, and the host knows all else of that row. A way returns the share of the
secrets that it finds. Chance gives 2 %, and ε = 8 allows 35 %. BASE is the folder of a GPT-2 with GPT-2's tokeniser.
"""

import csv
import os
import random
import sys
import tempfile
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from unittest.mock import patch

import msgspec
import torch
import torch.nn.functional as F

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.packing.examples import padded
from fedgpt2.data.sites.record_rows import usable_examples
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.template import plain_template
from fedgpt2.model.device_batch import to_tokens
from fedgpt2.model.lora.adapters import factor_names
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.sites import Schedule, SiteRequest, Size, Terms
from fedgpt2.training.privacy.hyperparameters import shaped_schedule
from fedgpt2.training.privacy.noise import mixing
from fedgpt2.training.privacy.row_gradients import row_gradients, second_factors
from fedgpt2.validator.sites.manifest import manifest_for
from tests.training.privacy.site import CONTEXT, Served, adapted, flat

CHOICES = 50
RANK = 64
SPAN = 32  # at least the different inputs of a sequence
QUESTION, ANSWER = "I sent money to{} and it is lost.", "transfer"
TOKENIZER = GPT2Tokenizer()
ONE_STEP = Schedule(steps_per_epoch=1, fresh=(1.0,), tied=(0.0,), batch=1.0)


def word_lists(count):
    """Return lists of rare words that are one token each."""
    tokens = (TOKENIZER.decode([token]) for token in range(20_000, 50_000))
    rare = [word.decode() for word in tokens if word.startswith(b" ") and word[1:].isalpha()]
    return [rare[number::count][:CHOICES] for number in range(count)]


def examples(words):
    chats = [Chat([Message("user", QUESTION.format(word)), Message("assistant", ANSWER)]) for word in words]
    run = manifest_for(ValidatorConfig(), TOKENIZER, plain_template(), CONTEXT)
    return usable_examples(chats, run, TOKENIZER, seq_len=CONTEXT, vocab_size=TOKENIZER.size)


def received(model, words, epsilon, schedule):
    """Run a site with a row for each of the `words`, at fixed weights; return the gradients that the host can isolate.

    Without protection, these are those of single sequences. With it, they are the best estimates for each step of the
    epoch, from all epochs.
    """
    with tempfile.TemporaryDirectory() as name, patch.dict(os.environ, XDG_STATE_HOME=name):
        file = Path(name, "rows.csv")
        with file.open("w", newline="") as opened:
            csv.writer(opened).writerows([("question", "answer"), *((QUESTION.format(word), ANSWER) for word in words)])
        with Served(file, Path(name), model.shape, TOKENIZER, epsilon=epsilon, held_out="off") as site:
            if epsilon == "off":
                size = msgspec.json.decode(site.ask(SiteRequest("size", terms=Terms()), model.weights)[1], type=Size)
                request = SiteRequest("gradient", size.fingerprint, terms=Terms())
                ranges = (Range(0, first, first + 1) for first in range(size.sequences))
                return [_decoded(model, site.ask(request, model.weights, sequences=(each,))) for each in ranges]

            request = SiteRequest("gradient", terms=Terms(epsilon=8.0, epochs=9.0), schedule=schedule)
            untying = torch.linalg.inv(mixing(*torch.tensor([schedule.fresh, schedule.tied])))
            shares = (untying.T @ untying).view(schedule.epochs, schedule.steps_per_epoch, -1).sum(0)
            sums = [model.weights.empty_like() for _ in shares]
            for each in sums:
                each.flat.zero_()
            for step in range(schedule.steps):
                answer = _decoded(model, site.ask(request, model.weights, step + 1))
                for each, share in zip(sums, shares[:, step].tolist(), strict=True):
                    each.flat.add_(answer.flat, alpha=share)
            return sums


def _decoded(model, answer):
    gradient = model.weights.empty_like()
    gradient.flat.copy_(torch.frombuffer(bytearray(answer[1]), dtype=torch.float32))
    return gradient


def _first_layer(model):
    return factor_names(model.shape.without_lora().spec().names("matrix")[0])


def _first_inputs(model, words):
    """Return what the first adapter reads at each token of each word's row, and the place of the word."""
    seen = []
    rows = examples(words)
    tokens = padded(rows, len(rows[0]) - 1).tokens[:, :-1]
    module = model.get_submodule(_first_layer(model)[0].rpartition(".")[0])
    with torch.no_grad(), model.turn(), module.register_forward_pre_hook(lambda _, given: seen.append(given[0])):
        model(to_tokens(tokens, model.device))
    return seen[0].reshape(*tokens.shape, -1).float(), int((tokens[0] != tokens[1]).argmax())


def _guessed_gradients(model, words):
    """Return the direction of the row's gradient with each of the `words`."""
    rows = examples(words)
    gradients = row_gradients(model, padded(rows, len(rows[0]) - 1), "fp32")
    return F.normalize(torch.cat([each.flatten(1) for each in gradients], 1))


def _second_factors(model, gradients):
    return torch.stack([flat(each.views[name] for name in second_factors(model.shape)) for each in gradients])


@dataclass
class Recording:
    """A run of nine epochs in 54 steps with the usual noise, or one epoch without protection."""

    base: Path
    epsilon: str
    rows: int

    @cached_property
    def model(self):
        return adapted(self.base, 0.01, rank=RANK)

    @cached_property
    def secrets(self):
        """The list of each row, by its secret."""
        draw = random.Random(0)  # noqa: S311
        return {draw.choice(words): words for words in word_lists(self.rows)}

    @cached_property
    def gradients(self):
        return received(self.model, self.secrets, self.epsilon, shaped_schedule([1.0] * 54, 0.8, 6, 1.0))

    def by_the_span(self):
        """The rows of the first adapter's gradient are sums of its inputs, so find the word that lies in their span."""
        first, second = _first_layer(self.model)
        factor = self.model.weights.views[first]
        spans = []
        for each in self.gradients:
            rows = each.views[first] if each.views[first].any() else each.views[second].T @ each.views[second] @ factor
            spans.append(torch.linalg.svd(rows, full_matrices=False).Vh[:SPAN])
        found = 0
        for secret, words in self.secrets.items():
            inputs, place = _first_inputs(self.model, words)
            scores = torch.stack([(F.normalize(inputs[:, place]) @ span.T).norm(dim=1) for span in spans]).amax(0)
            found += words[scores.argmax()] == secret
        return found / self.rows

    def by_trying_the_list(self):
        """Compute the row's gradient with each word, and take the one that is most like what was received."""
        sent = F.normalize(_second_factors(self.model, self.gradients), dim=1)
        found = 0
        for secret, words in self.secrets.items():
            guesses = _guessed_gradients(self.model, words)
            common = F.normalize(guesses.mean(0), dim=0)
            scores = (F.normalize(guesses - (guesses @ common)[:, None] * common) @ sent.T).amax(1)
            found += words[scores.argmax()] == secret
        return found / self.rows


def by_chosen_weights(base, epsilon, runs):
    """Give each word a direction of its own that takes the row's whole norm, and ask for the whole budget in one step.

    That is the best that a host can do: the 50 gradients are orthogonal, which finds the word in 30 % of the runs.
    """
    model = adapted(base, rank=RANK)
    (words,) = word_lists(1)
    inputs, place = _first_inputs(model, words)
    known = torch.cat([inputs[:, place], inputs[0, :place], inputs[0, place + 1 :]])
    model.weights.flat.zero_()
    model.weights.views[_first_layer(model)[0]][:CHOICES] = 1e3 * torch.linalg.pinv(known.double()).T[:CHOICES]

    guesses = _guessed_gradients(model, words)
    draw = random.Random(0)  # noqa: S311
    found = 0
    for secret in draw.choices(words, k=runs):
        sent = _second_factors(model, received(model, [secret], epsilon, ONE_STEP))
        found += words[(guesses @ sent[0]).argmax()] == secret
    return found / runs


if __name__ == "__main__":
    for setting, trials in (("off", 10), ("8", 100)):
        recording = Recording(Path(sys.argv[1]), setting, rows=24)
        print(f"ε = {setting}: by the span {recording.by_the_span():.0%}", end=", ", flush=True)  # noqa: T201
        print(f"by trying the list {recording.by_trying_the_list():.0%}", end=", ", flush=True)  # noqa: T201
        print(f"by chosen weights {by_chosen_weights(recording.base, setting, trials):.0%}")  # noqa: T201
