"""Divide Banking77 among three sites, in files with a customer's message and its category."""

import csv
import random
from collections.abc import Iterable, Sequence
from itertools import chain, cycle
from pathlib import Path

SITES = 3
MANY_SITES = 10
_FEW_ROWS = 300  # of each of these
_SMALL_CATEGORIES = 24
THIRDS = {"second": 0, "tuning": 1, "first": 2}  # sets with every third category, from this one on, and all their rows
_ROWS = {
    "all": (30, 40),
    "small": (20, 20),
    **dict.fromkeys(THIRDS, (200, 40)),
}  # of a category, for training and for the test
_UNEQUAL = (0, 14, 21, 24)  # the first category of each site, and the end
_LONG_ROWS = 2  # of a category
_JOINED = 20  # messages in a long row, which then has about ten times the tokens of another
_PERSONS = 1000  # of a site
_FURTHER_ROWS = (0,) * 8 + (1,) * 4 + (2, 2, 3, 4)  # of a person; half have only one row

Row = tuple[str, ...]  # a question, its answer, and perhaps its person


def categories(file: Path, size: str) -> list[list[Row]]:
    """Return the shuffled rows of each category. Only the size `all` has more than every third one."""
    with file.open(encoding="utf-8", newline="") as opened:
        records = list(csv.DictReader(opened))
    random.Random(0).shuffle(records)  # noqa: S311  (a sample, not a secret)
    rows: dict[str, list[Row]] = {}
    for record in records:
        name = record["category"]
        rows.setdefault(name, []).append((record["text"].strip(), name.replace("_", " ")))
    names = sorted(rows)
    chosen = names if size == "all" else names[THIRDS.get(size, 2) :: 3][:_SMALL_CATEGORIES]
    return [rows[name] for name in chosen]


def tables(folder: Path, size: str) -> dict[str, list[Row]]:
    """Return the rows of each file by its name, for a folder with train.csv and test.csv.

    The sites of the split `like` have all categories, and those of `unlike` a third each. The split `long` is `unlike`
    with long rows at the second site, and `pooled-long` has those too. Those of `unequal` have 14, 7 and 3 of 24
    categories. The split `persons` is `unlike` with `_of_persons`. In the split `ten`, each site has 300 rows of
    about three categories.
    """
    for_training, for_test = _ROWS[size]
    whole = categories(folder / "train.csv", size)
    training = [rows[:for_training] for rows in whole]
    pooled = _flat(training)
    long = _flat(_long_rows(rows[for_training:]) for rows in whole[1::SITES] if rows[for_training:])
    test = _flat(rows[:for_test] for rows in categories(folder / "test.csv", size))
    found = {"pooled": pooled, "pooled-long": pooled + long, "test": test}
    for site in range(SITES):
        own = _flat(training[site::SITES])
        found[f"like-{site}"] = pooled[site::SITES]
        found[f"unlike-{site}"] = own
        found[f"unequal-{site}"] = _flat(training[_UNEQUAL[site] : _UNEQUAL[site + 1]])
        found[f"long-{site}"] = own + long if site == 1 else own
        found[f"persons-{site}"] = _of_persons(own, site)
    return found | _of_ten(pooled)


def _of_ten(pooled: Sequence[Row]) -> dict[str, list[Row]]:
    """Draw rows from some that are sorted by category, and give each site a stretch of them."""
    chance = random.Random(0)  # noqa: S311
    places = chance.sample(range(len(pooled)), min(len(pooled), MANY_SITES * _FEW_ROWS))
    drawn = [pooled[place] for place in sorted(places)]
    size = len(drawn) // MANY_SITES
    return {f"ten-{site}": drawn[site * size : (site + 1) * size] for site in range(MANY_SITES)}


def _of_persons(own: Sequence[Row], site: int) -> list[Row]:
    """Return the rows of made-up persons, with their ids. Each has a message of its own, and up to four drawn ones."""
    chance = random.Random(site)  # noqa: S311
    rows: list[Row] = []
    for person, first in zip(range(_PERSONS), cycle(own), strict=False):
        further = chance.choices(own, k=chance.choice(_FURTHER_ROWS))
        rows += [(*row, f"P{site}-{person}") for row in (first, *further)]
    return rows


def _long_rows(spare: Sequence[Row]) -> list[Row]:
    """Return rows that each join many messages of one category."""
    chance = random.Random(0)  # noqa: S311
    messages, (answer, *_) = zip(*spare, strict=True)
    return [(" ".join(chance.choices(messages, k=_JOINED)), answer) for _ in range(_LONG_ROWS)]


def _flat(groups: Iterable[Sequence[Row]]) -> list[Row]:
    return list(chain.from_iterable(groups))


def write_rows(file: Path, rows: Sequence[Row]) -> None:
    """Write a CSV file with the columns `question` and `answer`, and `person` if the rows have one."""
    with file.open("w", encoding="utf-8", newline="") as opened:
        csv.writer(opened).writerows([("question", "answer", "person")[: len(rows[0])], *rows])


def read_rows(file: Path) -> list[Row]:
    """Read what `write_rows` has written."""
    with file.open(encoding="utf-8", newline="") as opened:
        return [(record["question"], record["answer"]) for record in csv.DictReader(opened)]
