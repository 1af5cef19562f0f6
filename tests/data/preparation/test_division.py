"""The pools and pages of streams of documents against a slow reading of spec/data.md."""

import random
from itertools import accumulate, pairwise

import blake3
import pytest

from fedgpt2.data.page_source import Pool
from tests.data.writers import documents_of, json_lines, opened, save

TRAIN = 2


def hash_of(text):
    return int.from_bytes(blake3.blake3(text.strip()).digest()[:8], "little")


def cut(stream, x, d):
    places = range(x, min(x + d, len(stream)))
    starts = [i for i in places if stream[i] == 0xFF]
    spaces = [i for i in places[1:] if stream[i] in b" \n" and 0x21 <= stream[i - 1] <= 0x7E]
    return (starts or spaces or [i for i in places if stream[i] >> 6 != 2])[0]


def divide(stream, parts):
    n = len(stream)
    return [
        stream[a:b]
        for a, b in pairwise([0, *(cut(stream, p * n // parts, n // parts // 4) for p in range(1, parts)), n])
    ]


def with_ends(documents, chosen, wanted, large):
    """Return those of `chosen` that stay so, and for the hash of each long document where it ends in its stream."""
    named = [(split, text) for split, text in chosen if split != TRAIN]
    missing = wanted - sum(len(text) for _, text in named)
    train = [b"\xff" + text for split, text in documents if split == TRAIN]
    longs = {hash_of(text[1:]): text for text in train if len(text) > large}
    longs = {key: text for key, text in longs.items() if key not in {hash_of(text[1:]) for _, text in named}}
    if missing <= 0 or not longs:
        return chosen, {}
    short = sum(len(text) for text in train if len(text) <= large)
    total = short + sum(map(len, longs.values()))
    shorts = [(split, text) for split, text in chosen if split == TRAIN and len(text) <= large]
    staying = sum(size <= missing * short // total for size in accumulate(len(text) for _, text in shorts))
    sizes = {key: min(max(missing * len(text) // total, 64), len(text) // 2) for key, text in longs.items()}
    return named + shorts[:staying], {key: cut(longs[key], len(longs[key]) - e, e // 4) for key, e in sizes.items()}


def pages_of(documents, *, new):
    """`documents`: (split, bytes); together less than the 40 MiB of step 1."""
    large = min(sum(len(text) + 1 for _, text in documents) // 10, 2**22) // 2
    large = max(large, 2**14) if new else large
    kept = {}
    for split, text in sorted(documents, key=lambda each: (each[0], len(each[1]) + 1 > large, hash_of(each[1]))):
        kept.setdefault(hash_of(text), (split, b"\xff" + text))
    kept = list(kept.values())
    size = sum(len(text) for split, text in kept if split == kept[0][0])
    least = min(2**14, max(2**10, sum(len(text) for _, text in kept) // 6)) if new else 2**14
    wanted = min(max(size // 10 if kept[0][0] == TRAIN else size, least), 2**22)
    chosen = kept[: 1 + sum(total < wanted for total in accumulate(len(text) for _, text in kept))]
    chosen, ends = with_ends(documents, chosen, wanted, large) if new else (chosen, {})
    whole = {hash_of(text): b"\xff" + text for _, text in documents}
    held, rest = (
        b"".join([*(text for _, text in chosen), *(b"\xff" + whole[key][end:] for key, end in ends.items())]),
        b"",
    )
    if len(held) > 3 * wanted // 2 and not ends:
        end = cut(held, wanted, wanted // 4)
        held, rest = held[:end], b"\xff" + held[end:] if chosen[-1][0] == TRAIN else b""
    barred = {hash_of(text[1:]) for _, text in chosen} | {hash_of(text) for split, text in documents if split != TRAIN}
    trained = (key for _, text in documents if (key := hash_of(text)) not in barred)
    assign = b"".join(whole[key][: ends.get(key)] for key in trained) + rest
    score, report = (divide(stream, max(1, len(stream) >> 16)) for stream in divide(held, 2))
    return [divide(assign, max(16, min(64, len(assign) >> 12), len(assign) >> 16)), score, report]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.slow(ci=False)) for seed in range(3, 60))]
)
@pytest.mark.parametrize("new", [False, True], ids=["scheme 2", "scheme 3"])
def test_pages_are_those_of_the_document(tmp_path, monkeypatch, seed, new):
    draw = random.Random(seed)  # noqa: S311
    monkeypatch.setattr("fedgpt2.data.preparation.spool._ENTRIES", draw.randint(5, 500))
    every = (
        documents_of(seed, draw.randint(60 if new else 400, 900)) if seed % 3 else documents_of(seed, 9, (7000, 9000))
    )
    every.append("猫" * draw.randint(1, 20_000))
    files = {"train": [*every, *draw.choices(every, k=5)], "test": draw.sample(every, draw.choice([0, 2]))}
    files["validation"] = documents_of(~seed, draw.choice([0, 3, 400]))
    for name, texts in files.items():
        save(tmp_path / "a" / f"{name}.jsonl", json_lines(texts))
    if new:  # scheme 2 would cut a plain text
        save(tmp_path / "a" / "z.txt", book := " ".join(documents_of(seed + 99, draw.choice([20, 90]))))
        files["train"].append(book)
    source = opened(tmp_path / "a", tmp_path).source
    read = [[source.documents(pool, page) for page in range(source.pools[pool])] for pool in Pool]
    documents = [(i, text.encode()) for i, name in enumerate(("validation", "test", "train")) for text in files[name]]
    assert [[b"\xff".join(map(str.encode, page)) for page in pool] for pool in read] == pages_of(documents, new=new)
