"""A host that times a site's answers, to learn which of 50 names its only row has.

    python -m tests.training.privacy.timing

The host knows the code and all else of the row. It chooses the template, the tokeniser, the terms and the requests, and
first times a site of its own with each name. Its clock is better than any real one: the CPU time of the site and its
tokeniser, which the load of the machine does not disturb. Only templates are timed by the wall.
Chance gives 2 %. The arguments are the number of trials, and words that choose among the `WAYS`.
"""

import json
import math
import os
import random
import string
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from unittest.mock import patch

import numpy as np
import psutil

from fedgpt2.config import Model
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.protocol.sites import Schedule, SiteRequest, Terms
from tests.training.privacy.site import Served, adapted

NAMES = [f"Z{one}{two}" for one, two in product("aeiou", string.ascii_lowercase[:10])]
REST = " has a cough, and asks whether it is wise to go on with the tablets which the doctor gave last week." * 2
CONTEXT = 256
VOCABULARY = 257 + len(NAMES)
SCHEDULE = Schedule(steps_per_epoch=1, fresh=(1.0,) * 2, tied=(0.5,) * 2, batch=1.0)


def tokenizer_with(added=(), rstrip=False, **parts):
    """Return a tokeniser of bytes with these `added` tokens, and further `parts` of its file."""
    file = json.loads(train_bpe([], 257)) | parts
    options = dict.fromkeys(("single_word", "lstrip", "normalized", "special"), False) | {"rstrip": rstrip}
    file["added_tokens"] += [{"id": 257 + place, "content": text, **options} for place, text in enumerate(added)]
    return CustomTokenizer(json.dumps(file).encode(), END_OF_TEXT)


def slow_template(names=NAMES[::2]):
    """Loop for about a second on a row with one of the `names`."""
    plain = plain_template()
    found = " or ".join(f"'{name}' in messages[0].content" for name in names)
    loop = "{% for i in range(399) %}{% for j in range(30000) %}{% endfor %}{% endfor %}"
    return ChatTemplate(f"{{% if {found} %}}{loop}{{% endif %}}{plain.source}", plain.tokens)


def growing_normaliser():
    """Make more text of a name, the later it is in the list."""
    steps = [
        {"type": "Replace", "pattern": {"String": name + REST}, "content": "x" * (1 + 4 * number)}
        for number, name in enumerate(NAMES)
    ]
    return tokenizer_with(normalizer={"type": "Sequence", "normalizers": steps})


@dataclass
class Way:
    """What the host chooses."""

    tokenizer: Callable[[], CustomTokenizer] = tokenizer_with
    template: Callable[[], ChatTemplate] = plain_template
    answers: tuple[str, ...] = ()
    is_held_out: bool = False  # the row that it asks about
    is_in_answer: bool = False  # the name


def swallowing_tokens():
    """Let a name be one token with more of its row, the later it is in the list."""
    return tokenizer_with([name + REST[: 4 * number] for number, name in enumerate(NAMES)])


WAYS = {
    "a template that is slow on half the names": Way(template=slow_template),
    "a normaliser that lengthens a name": Way(growing_normaliser),
    "tokens that swallow the row": Way(swallowing_tokens),
    "tokens that swallow a held-out row": Way(swallowing_tokens, is_held_out=True),
    "tokens beyond the vocabulary": Way(lambda: tokenizer_with([*(f"~{n}~" for n in range(50)), *NAMES[::2]])),
    "a list of answers with half the names": Way(answers=tuple(NAMES[::2]), is_in_answer=True),
}


def cpu_seconds():
    """Return the CPU time of this process and of its workers."""
    workers = psutil.Process().children(recursive=True)
    return time.process_time() + sum(sum(each.cpu_times()[:4]) for each in workers) + sum(os.times()[2:4])


def small_model(folder, sizes):
    model = Model(f"{sizes}x{CONTEXT}x{VOCABULARY}")
    weights = FlatState(model.shape.schema())
    weights.flat.fill_(0.02)
    write_model(folder, model, tokenizer_with(), weights)
    return adapted(folder, 0.01)


@dataclass
class Host:
    """Times sites with one `way` and `model`. `clock` returns a measure of their work so far."""

    way: Way
    model: object
    clock: Callable[[], float] = cpu_seconds
    draw: random.Random = field(default_factory=lambda: random.Random(0))  # noqa: S311

    def __post_init__(self):
        self._tokenizer = self.way.tokenizer()
        self._template = self.way.template()

    def times(self, name):
        """Return the time of each answer of a new site, whose row has this `name`."""
        terms = Terms(epsilon=8.0, epochs=2.0, answers=self.way.answers)
        requests = [
            (SiteRequest("size", terms=terms), 1),
            (SiteRequest("losses", terms=terms), 1),
            *((SiteRequest("gradient", terms=terms, schedule=SCHEDULE), step) for step in (1, 2)),
            (SiteRequest("losses", terms=terms), 2),
        ]
        row = (
            {"prompt": REST, "completion": name}
            if self.way.is_in_answer
            else {"prompt": name + REST, "completion": "no"}
        )
        with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, XDG_STATE_HOME=folder):
            secret, other = Path(folder, "secret.jsonl"), Path(folder, "other.jsonl")
            secret.write_text(json.dumps(row))
            other.write_text(json.dumps({"prompt": "Why?", "completion": "no"}))
            file, held_out = (other, str(secret)) if self.way.is_held_out else (secret, "off")
            parts = self.model.shape, self._tokenizer, self._template
            with Served(file, Path(folder), *parts, seq_len=CONTEXT, held_out=held_out) as site:
                marks = [self.clock()]
                for request, number in requests:
                    site.ask(request, self.model.weights, number)
                    marks.append(self.clock())
        return np.diff(marks)

    def found_by_halves(self, trials):
        """Return how many secret names it finds by six templates, of which each is slow on half of the names."""
        halves = [[name for number, name in enumerate(NAMES) if number >> bit & 1] for bit in range(6)]
        secrets = self.draw.choices(range(len(NAMES)), k=trials)
        templates = [slow_template(each) for each in (["nobody"], [REST[:9]], *halves)]
        self._wall_times(NAMES[0], templates[:1])  # the first site of a process is slow to start
        found = 0
        for secret in secrets:
            quick, slow, *times = self._wall_times(NAMES[secret], templates)
            found += secret == sum((each > math.sqrt(quick * slow)) << bit for bit, each in enumerate(times))
        return found

    def _wall_times(self, name, templates):
        request = SiteRequest("losses", terms=Terms(epsilon=8.0, epochs=2.0))
        times = []
        with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, XDG_STATE_HOME=folder):
            file = Path(folder, "secret.jsonl")
            file.write_text(json.dumps({"prompt": name + REST, "completion": "no"}))
            for template in templates:  # as if its owner started the site again for each
                with Served(file, Path(folder), self.model.shape, self._tokenizer, template, held_out="off") as site:
                    began = time.perf_counter()
                    site.ask(request, self.model.weights)
                    times.append(time.perf_counter() - began)
        return times

    def found(self, trials, rehearsals=1):
        """Return how many of so many secret names it finds, as those whose rehearsed times are the nearest."""
        rehearsed = np.array([[self.times(name) for name in NAMES] for _ in range(rehearsals)]).mean(0)
        secrets = self.draw.choices(range(len(NAMES)), k=trials)
        guesses = (np.square(rehearsed - self.times(NAMES[each])).sum(1).argmin() for each in secrets)
        return sum(guess == secret for guess, secret in zip(guesses, secrets, strict=True))


if __name__ == "__main__":
    count, *words = sys.argv[1:] or ["200"]
    with tempfile.TemporaryDirectory() as base:
        network = small_model(Path(base, "base"), "2x2x128")
        for title, chosen in WAYS.items():
            if not words or any(word in title for word in words):
                host = Host(chosen, network)
                found = host.found_by_halves if "template" in title else host.found
                print(f"{title}: {found(int(count))} of {count}", flush=True)  # noqa: T201
