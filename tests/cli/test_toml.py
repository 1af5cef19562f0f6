"""Files of settings as people write and save them: each is read rightly, or the error says how to correct it."""

import contextlib
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.api.settings import configure
from fedgpt2.cli.commands import COMMANDS
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.flags import values_of
from fedgpt2.errors import UsageError

CLEAN = '# für den Test\nrounds = 5\naxons = [\n  8091,\n  "h:2",\n]\n\n[wallet]\nname = "Zoë"\n'


@pytest.fixture(scope="module")
def read(tmp_path_factory):
    """Return the settings that a file with this content changes."""
    file = tmp_path_factory.mktemp("toml") / "run.toml"

    def changed(content, defaults=ValidatorConfig()):  # noqa: B008
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        before, after = (values_of(configure(defaults, {}, name)) for name in (None, str(file)))
        return {key: value for key, value in after.items() if value != before[key]}

    return changed


def refusal(read, content):
    with pytest.raises(UsageError) as caught:
        read(content)
    assert str(caught.value).isprintable()
    return str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_every_encoding_of_unicode_and_every_line_end_is_read(read, encoding):
    for end in ("\n", "\r\n", "\r"):
        found = read(CLEAN.replace("\n", end).encode(encoding))
        assert found == {"rounds": 5, "axons.addresses": ("8091", "h:2"), "wallet.name": "Zoë"}


def test_another_encoding_is_refused_with_its_line(read):
    assert re.search("line 2 .* UTF-8", refusal(read, f"\n{CLEAN}".encode("cp1252")))


@pytest.mark.parametrize("content", [b"", b"\xef\xbb\xbf", b"\xff\xfe", b"# nothing yet\n[round]\n"])
def test_an_empty_file_changes_nothing(read, content):
    assert read(content) == {}


@pytest.mark.parametrize("line", ["device = \u201ccpu\u201d", r'run.dir = "C:\Users\me"', "share = True", "rounds: 5"])
def test_a_line_that_is_not_toml_is_named(read, line):
    assert re.search("not TOML: .*line 2", refusal(read, f"# settings\n{line}\n[wallet]\n"))


VALUES = [
    ("rounds", '"5"', 5),
    ("tokens", "1e9", 10**9),
    ("round.deadline", '"2.5"', 2.5),
    ("data.share", '"true"', True),
    ("wallet.hotkey", "1", "1"),
    ("wallet.name", "2025-01-31", "2025-01-31"),
    ("data.source", r'"data\train.txt"', "data/train.txt"),
    ("run.dir", r'"D:\\runs\new"', "D:/runs/new"),
]


@pytest.mark.parametrize(("key", "typed", "meant"), VALUES)
def test_a_value_that_would_be_misread_is_refused_and_its_correction_works(read, key, typed, meant):
    said, _, corrected = refusal(read, f"{key} = {typed}").partition("; write: ")
    assert key in said
    assert read(f"{key} = {corrected}") == {key: meant}


def test_only_a_prompt_may_have_several_lines_and_single_quotes_keep_backslashes(read):
    assert read(r'prompt = "a\nb"', COMMANDS["sample"].settings) == {"prompt": "a\nb"}
    assert read(r"run.dir = 'a\new'") == {"run.dir": r"a\new"}


CAUSES = {
    "rounds = 1\nrounds = 2\n": "overwrite .*line 2",
    "[round]\ndeadline = 1\n[round]\nquorum = 1": "twice .*line 3",
    '"round.deadline" = 1\n[round]\ndeadline = 2': "round.deadline is given twice",
    "[wallet]\nrounds = 5": "wallet.rounds; .* move it above",
    "[Round]\nDEADLINE = 5": "did you mean round.deadline",
    '--device = "cpu"': "did you mean device",
    "[[round]]\ndeadline = 5": "did you mean round.deadline",
    "rounds = [5]": "not a whole number",
    '{"rounds": 5}': "line 1, ",
    "a = " + "[" * 5000: "not TOML",
    "#" * (2 << 20): "larger than 1 MiB",
}


@pytest.mark.parametrize("content", CAUSES, ids=lambda content: content[:30])
def test_an_error_names_its_cause(read, content):
    assert re.search(CAUSES[content], refusal(read, content))


def test_a_folder_is_refused(tmp_path):
    with pytest.raises(UsageError, match="Is a directory"):
        configure(ValidatorConfig(), {}, str(tmp_path))


@pytest.mark.slow
@settings(max_examples=40)
@given(st.binary(max_size=8) | st.lists(st.sampled_from([*"=\"'[]\n\r\\.,#\0 ", "rounds", "device", "1"])).map("".join))
def test_any_file_is_read_or_refused(read, content):
    with contextlib.suppress(UsageError):
        assert read(content).keys() <= {"rounds", "device"}
