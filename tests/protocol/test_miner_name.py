"""A miner's name is a stranger's text: `clean_name` leaves only what is harmless."""

import random
import unicodedata

import pytest
from rich.cells import cell_len

from fedgpt2.protocol.miner_name import NAME_COLUMNS, clean_name


@pytest.mark.parametrize("name", ["Ada", "o'brien-2.gpu_0", "José María", "Юлия", "小明", "नमस्ते", "שרה", ""])
def test_ordinary_names_stay(name: str) -> None:
    assert clean_name(name) == name


@pytest.mark.parametrize(
    ("raw", "cleaned"),
    [
        ("<script>x</script>", "script x script"),
        ("=1+1", "1 1"),
        ("-2+3", "2 3"),
        ("\x1b[2JAda\r\nround 9", "2JAda round 9"),
        ("\u202eadA\u200f", "adA"),
        ("A\u200bd\u3164a\ufe0f", "Ada"),
        ("\uff21da", "Ada"),
        ("x" + "\u0336" * 99, "x\u0336\u0336"),
        ("\ud800\x00", ""),
        ("W" * 10_000, "W" * NAME_COLUMNS),
        ("明" * 10_000, "明" * (NAME_COLUMNS // 2)),
    ],
    ids=range(11),
)
def test_hostile_names_lose_what_could_do_harm(raw: str, cleaned: str) -> None:
    assert clean_name(raw) == cleaned


def test_any_text_becomes_a_short_harmless_name_that_is_clean_already() -> None:
    chance = random.Random(0)  # noqa: S311  (not a secret)
    ranges = [(0, 0x80), (0, 0x80), (0x300, 0x370), (0x1100, 0x1200), (0x2000, 0x2070), (0, 0x10000), (0, 0x110000)]
    for _ in range(2000):
        raw = "".join(chr(chance.randrange(*chance.choice(ranges))) for _ in range(chance.randrange(60)))
        name = clean_name(raw)
        assert clean_name(name) == name == " ".join(name.split())
        assert cell_len(name) <= NAME_COLUMNS
        assert not name or name[0].isalnum()
        assert all(unicodedata.category(char)[0] in "LM" or char.isdecimal() or char in " -._'" for char in name)
