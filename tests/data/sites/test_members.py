"""The file of members, as people save it."""

import pytest

from fedgpt2.data.sites.members import member_line, read_members
from fedgpt2.errors import UsageError
from tests.training.privacy.members import signers

A, B, C = (each.hotkey for each in signers(3))
MEMBERS = {A: "St. Anne's clinic", B: "5Hills depot", C: "Büro 2"}


def read(tmp_path, text, encoding="utf-8"):
    (tmp_path / "members.txt").write_bytes(text.encode(encoding))
    return read_members(str(tmp_path / "members.txt"))


@pytest.mark.parametrize("line", ["{} {}\n", "{}\t{}\n", '"{}","{}"\n', "- {}: {} \n\n", "{1};{0}\n", "| {} | {} |\n"])
@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("title", ["", "\ufeff", "Members of our run\nname,key\n", f"# formerly {A[:-1]}\n"])
def test_separators_titles_order_and_repeats_change_nothing(tmp_path, line, ending, title):
    text = title + "".join(line.format(MEMBERS[key], key) for key in (C, A, B, A))
    found = read(tmp_path, text.replace("\n", ending))
    assert list(found.items()) == list(MEMBERS.items())


def test_the_printed_lines_are_read(tmp_path):
    assert read(tmp_path, "\n".join(member_line(name, key) for key, name in MEMBERS.items())) == MEMBERS


@pytest.mark.parametrize(
    ("third", "cause"),
    [
        (f"c {C[:-1]}", "line 3 is no whole key"),
        (f"c {C.lower()}", "no whole key"),
        (f"c {C[:6]}…{C[-4:]}", "no whole key"),
        (f"c {C[:8]}", "no whole key"),
        (f"c{C}", "no whole key"),
        (f"c {C} b {B}", "several keys"),
        (f"hidden {C}\rb {B}", "several keys"),
        (f"B {C}", "second key"),
    ],
)
def test_a_damaged_or_ambiguous_line_is_named(tmp_path, third, cause):
    with pytest.raises(UsageError, match=cause):
        read(tmp_path, f"a {A}\nb {B}\n{third}")


def test_a_file_that_is_missing_empty_or_no_text_gets_advice(tmp_path):
    with pytest.raises(UsageError, match="No such file"):
        read_members(str(tmp_path / "none.txt"))
    with pytest.raises(UsageError, match="fedgpt2 key"):
        read(tmp_path, "")
    with pytest.raises(UsageError, match="UTF-8"):
        read(tmp_path, f"a {A}\nb {B}", "utf-16")
