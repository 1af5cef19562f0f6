"""Each sheet of a workbook is a table of its own, with the texts that it shows."""

import csv
import random
import re
import shlex
import tracemalloc
import zipfile
from contextlib import suppress
from datetime import date, datetime
from pathlib import Path

import openpyxl
import pytest

from fedgpt2.data.formats import workbook
from fedgpt2.data.formats.sheets import markup
from fedgpt2.data.formats.sheets.number_formats import NumberFormat
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sites.own_records import read_records
from fedgpt2.data.sources import notices, open_source
from fedgpt2.errors import UnreadableTextError, UsageError
from tests.data.books import HEADER, book_of, drawn_book, pairs
from tests.data.formats.test_readings import dialogues, source
from tests.data.formats.test_records import documents, file_of

SAVED = Path(__file__).parent / "saved_books"  # `office_book`, as LibreOffice 7.4 saves it


def exchanges(file, **settings):
    return [(question, answer) for (_, question), (_, answer) in dialogues(file, **settings)]


def as_pairs(rows):
    return [tuple(row) for row in rows]


def saved(book, folder, name="a.xlsx"):
    book.save(folder / name)
    return folder / name


def edited(file, part, change):
    """Apply `change` to the text of a part of a workbook."""
    with zipfile.ZipFile(file) as archive:
        parts = {name: archive.read(name) for name in archive.namelist()}
    parts[part] = change(parts[part].decode()).encode()
    with zipfile.ZipFile(file, "w") as archive:
        for name, content in parts.items():
            archive.writestr(name, content)
    return file


def with_cell(folder, cell, *, is_stale=False):
    """Return a workbook whose only answer is the XML `cell`. `is_stale`: whether it asks to be recalculated."""
    book = book_of(Data=[HEADER, ["Why?", 77]])
    book.calculation.fullCalcOnLoad = is_stale
    return edited(saved(book, folder), "xl/worksheets/sheet1.xml", lambda xml: re.sub('<c r="B2".*?</c>', cell, xml))


def refusal(file, **settings):
    with pytest.raises(UnreadableTextError) as raised:
        dialogues(file, **settings)
    return str(raised.value)


def advised(line, flag):
    return [shlex.split(value)[0] for value in re.findall(rf"--data\.{flag} ('[^']*'|[\w,]*\w)", line)]


def report(file, **settings):
    return dict(line.split(": ", 1) for line in notices(open_source(source(file, **settings))))


def trained_orders(file, **settings):
    opened = open_source(source(file, **settings))
    texts = (text for page in range(opened.pools[Pool.ASSIGN]) for text in opened.documents(Pool.ASSIGN, page))
    return {int(number) for text in texts for number in re.findall(r"number (\d+)", text)}


def office_book():
    """Return a workbook with all that a sheet can hide. Its first three answers are 15%, 01234 and 36:00."""
    answers = [(0.15, "0%"), (1234, "00000"), (1.5, "[h]:mm"), "=1+2", "Two  lines,\nas typed", "Old", "Both", None]
    rows = [[f"Question {n}?", "secret", answer, "#N/A"] for n, answer in enumerate(answers)]
    book = book_of(Data=[["Title"], ["question", "system", "answer", "price"], *rows], Old=[HEADER, *pairs(0, 3)])
    sheet = book["Data"]
    sheet.row_dimensions.group(8, 8, hidden=True)
    sheet.column_dimensions["B"].hidden = True
    sheet.merge_cells("C9:C10")
    sheet["C3"].comment = openpyxl.comments.Comment("Ask Bob", "Ann")
    sheet["CQ60000"] = "x"
    book["Old"].sheet_state = "hidden"
    return book


@pytest.mark.parametrize("seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(10, 60))])
def test_a_seeded_workbook_gives_the_rows_that_it_shows(tmp_path, seed):
    drawn = drawn_book(seed)
    assert exchanges(saved(drawn.book, tmp_path)) == [row for rows in drawn.exchanges.values() for row in rows]


@pytest.mark.parametrize("suffix", [".xlsx", ".ods", ".xls"])
def test_each_kind_of_workbook_gives_what_it_shows(suffix):
    content = (SAVED / f"office{suffix}").read_bytes()
    file = file_of(content, f"a{suffix}")
    read = [[message.content for message in chat.messages] for chat in documents(file) if chat]
    shown = {0: "15%", 1: "01234", 2: "36:00", 3: "3", 4: "Two  lines,\nas typed", 6: "Both", 7: "Both"}
    assert read == [[f"Question {n}?", answer] for n, answer in shown.items()]
    assert [count for what, count in file.changes.items() if "hidden" in what] == [8, 1]
    with pytest.raises(UnreadableTextError, match="D3 shows the error #N/A"):
        documents(file_of(content, f"a{suffix}", column="question,price"))


@pytest.mark.parametrize(
    ("code", "value", "shown"),
    [
        ("General", 1 / 3, "0.333333333333333"),
        ("G/標準", 1234.5, "1234.5"),
        ("[$-409]0.00", 2.675, "2.68"),
        ("h:mm", 0.604, "14:29"),
        ("mm:ss.0", 61.26 / 86400, "01:01.3"),
        ("0", 1234567890123456.0, "1234567890123456"),
        ("0", 1.2e29, "12" + "0" * 28),
        ("0.00%", -1e300, "-1" + "0" * 302 + ".00%"),
        ("[h]:mm", -1.5, "-36:00"),
        ("[$-1010809]d mmm", 45296.0, "5 Jan"),
        ("[mm]", 1.5, "2160"),
        ("[$-407]dd.mm.yyyy", 45296.99, "05.01.2024"),
        ("[$-F800]dddd\\,\\ mmmm\\ dd\\,\\ yyyy", 45296.0, "Friday, January 5, 2024"),
        ('"yes";"yes";"no"', 0.0, "no"),
        (";;;", 5.0, ""),
    ],
)
def test_rarer_number_formats(code, value, shown):
    assert NumberFormat(code, from_1904=False).of_number(value) == shown


@pytest.mark.parametrize(
    ("cell", "shown"),
    [
        ('<c r="B2"><f>1-1</f><v>0</v></c>', "0"),
        ('<c t="str"><f>A1</f><v>a_x000D_\n_x005F_x0041_</v></c>', "a\n_x0041_"),
        ('<c r="B2" t="str"><f>""</f><v/></c>', ""),
        (
            '<c r="B2" t="inlineStr"><is><r><t>a </t></r><r><t><![CDATA[<b>]]></t></r><rPh><t>c</t></rPh></is></c>',
            "a <b>",
        ),
        ('<c r="B2" t="inlineStr"><is><t>#N/A</t></is></c>', "#N/A"),
        ('<c r="B2" t="d"><v>2024-01-05</v></c>', "2024-01-05"),
    ],
)
def test_cells_as_other_programs_write_them(tmp_path, cell, shown):
    assert exchanges(with_cell(tmp_path, cell)) == [("Why?", shown)]


@pytest.mark.parametrize(
    ("answer", "cause"),
    [
        ("#DIV/0!", "#DIV/0!"),
        ("=1+2", "recalculate"),
        ((-1, "yyyy-mm-dd"), "negative"),
        ((date(2024, 5, 1), "[$-407]d. mmmm yyyy"), "language"),
        ((date(2024, 5, 1), "[$-1070000]d/m/yy"), "calendar"),
        ((date(2024, 5, 1), '[$-411]ggge"年"'), "calendar"),
    ],
)
def test_a_cell_without_a_usable_value_is_refused_by_its_name_until_its_row_is_hidden(tmp_path, answer, cause):
    book = book_of(Data=[HEADER, *pairs(0, 300), ["Why?", answer]])
    assert re.search(f"sheet Data of a.xlsx: .*B302 .*{cause}", refusal(saved(book, tmp_path)))
    book["Data"].row_dimensions[302].hidden = True
    assert exchanges(saved(book, tmp_path)) == as_pairs(pairs(0, 300))


@pytest.mark.parametrize(
    ("cell", "is_stale"), [('<c r="B2"><f>1+2</f><v>0</v></c>', True), ('<c r="B2"><f>1+2</f></c>', False)]
)
def test_a_result_that_a_script_has_not_computed_is_refused(tmp_path, cell, is_stale):
    assert "B2 has a formula" in refusal(with_cell(tmp_path, cell, is_stale=is_stale))


def test_formulas_without_results_do_not_make_plain_text_of_the_questions(tmp_path):
    rows = [["Frage", "Antwort"], *([question, "=C1"] for question, _ in pairs(0, 9))]
    assert "B2 has a formula" in refusal(saved(book_of(Data=rows), tmp_path))


def test_a_fault_in_a_record_names_its_sheet_and_row(tmp_path):
    rows = [["role", "content"], ["user", "Hi"], [], ["clerk", "Hello"]]
    assert "sheet Chats of a.xlsx: row 4 " in refusal(saved(book_of(Chats=rows), tmp_path))


def test_messages_are_sorted_by_their_times_however_these_are_shown(tmp_path):
    said = [("user", "When?"), ("assistant", (0.5, "h:mm")), ("user", "Sure?"), ("assistant", "Yes.")]
    rows = [[7, (datetime(2027, 1, 9, 12, 0, second), "m/d/yy"), *turn] for second, turn in enumerate(said)]
    file = saved(book_of(Log=[["chat_id", "timestamp", "role", "content"], *reversed(rows)]), tmp_path)
    assert [text for _, text in dialogues(file)[0]] == ["When?", "12:00", "Sure?", "Yes."]


def test_what_is_hidden_and_beside_the_table_is_counted(tmp_path):
    book = book_of(Data=[[*HEADER, "system"], *([*row, "Be rude."] for row in pairs(0, 60))], Old=pairs(0, 3))
    book["Data"].column_dimensions["C"].hidden = True
    book["Data"]["E4"] = "ask Bob"
    for number in range(10, 15):
        book["Data"].row_dimensions[number].hidden = True
    book["Old"].sheet_state = "hidden"
    file = saved(book, tmp_path)
    lines = report(file)
    assert sorted(map(int, re.findall(r"\d+", lines["changed"]))) == [1, 5, 56]
    assert "Old" in lines["left out"]
    assert exchanges(file) == as_pairs(pairs(0, 8) + pairs(13, 60))


@pytest.mark.parametrize(("name", "column"), [("weight", ""), ("reply", "question,reply")])
def test_a_hidden_column_that_decides_what_is_learnt_is_refused(tmp_path, name, column):
    book = book_of(Data=[[*HEADER, name], *([*row, 0] for row in pairs(0, 5))])
    book["Data"].column_dimensions["C"].hidden = True
    assert f"C, {name}, is hidden" in refusal(saved(book, tmp_path), column=column)


def test_a_merged_cell_is_the_answer_of_each_of_its_rows(tmp_path):
    book = book_of(Data=[["Our tickets"], HEADER, *([question, "Here."] for question, _ in pairs(0, 3))])
    book.active.merge_cells("A1:B1")
    book.active.merge_cells("B3:B5")
    assert exchanges(saved(book, tmp_path)) == [(question, "Here.") for question, _ in pairs(0, 3)]


@pytest.mark.parametrize("place", ["XFD1", "XFD1048576"])
def test_a_far_cell_takes_no_memory(tmp_path, place):
    book = book_of(Data=[HEADER, *pairs(0, 60)])
    book["Data"][place] = "x"
    file = saved(book, tmp_path)
    assert exchanges(file) == as_pairs(pairs(0, 60))
    tracemalloc.start()
    try:
        exchanges(file)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("names", "settings", "trained"),
    [
        (("train", "test"), {}, range(60)),
        (("Data", "Validation"), {}, range(60)),
        (("Data", "Check"), {"held_out": "check"}, range(60)),
        (("Data", "Check"), {"held_out": "a.xlsx/Check", "sheet": "Data"}, range(60)),
        (("test", "Check"), {"held_out": "Check"}, range(60)),
        (("train", "test"), {"held_out": "off"}, range(80)),
    ],
)
def test_a_sheet_is_held_out_by_its_name(tmp_path, names, settings, trained):
    file = saved(book_of(**{names[0]: [HEADER, *pairs(0, 60)], names[1]: [HEADER, *pairs(60, 80)]}), tmp_path)
    assert trained_orders(file, **settings) == {*trained}


def test_a_title_holds_no_sheet_out_and_the_name_of_a_file_holds_out_all(tmp_path):
    folder = tmp_path / "data"
    folder.mkdir()
    saved(book_of(**{"train": [HEADER, *pairs(0, 30)], "Test drives": [HEADER, *pairs(30, 60)]}), folder)
    saved(book_of(May=[HEADER, *pairs(60, 70)], June=[HEADER, *pairs(70, 80)]), folder, "a.test.xlsx")
    assert trained_orders(folder) == {*range(60)}


def test_a_protected_site_holds_the_sheet_test_out(tmp_path):
    file = saved(book_of(train=[HEADER, *pairs(0, 60)], test=[HEADER, *pairs(60, 80)]), tmp_path)
    entries = read_records(source(file)).entries
    assert len(entries) == 80
    held_out = {entry.record.content.messages[0].content for entry in entries if entry.is_held_out}
    assert held_out == {question for question, _ in pairs(60, 80)}


def test_a_flag_names_sheets_also_hidden_ones(tmp_path):
    book = book_of(**{name: [HEADER, *pairs(n, n + 1)] for n, name in enumerate(["May", "June, July", "Old"])})
    book["Old"].sheet_state = "hidden"
    file = saved(book, tmp_path)
    assert exchanges(file, sheet="june, july,Old") == as_pairs(pairs(1, 3))
    assert "June, July" in refusal(file, sheet="April")
    with pytest.raises(UsageError, match="sheets May"):
        open_source(source(file, held_out="April"))


def test_a_name_with_a_comma_names_no_other_sheet_in_any_workbook(tmp_path):
    folder = tmp_path / "books"
    folder.mkdir()
    raw, cleaned, june = ([HEADER, *pairs(20 * n, 20 * n + 20)] for n in range(3))
    file = saved(book_of(**{"May": raw, "May, cleaned": cleaned}), folder)
    assert exchanges(file, sheet="May, cleaned") == as_pairs(cleaned[1:])
    assert trained_orders(file, held_out="may, cleaned") == set(range(20))

    saved(book_of(May=raw, June=june), folder, "b.xlsx")
    assert trained_orders(folder, sheet="May, cleaned,June", held_out="off") == set(range(20, 60))


def test_a_split_that_cannot_be_seen_is_refused_unless_it_is_to_be_ignored(tmp_path):
    book = book_of(Data=[[*HEADER, "Split"], *([*row, '=IF(RAND()<0.8,"train","test")'] for row in pairs(0, 3))])
    assert "the cell C2 has a formula without its result" in refusal(saved(book, tmp_path))
    book["Data"].column_dimensions["C"].hidden = True
    file = saved(book, tmp_path)
    assert exchanges(file, held_out=advised(refusal(file), "held_out")[0]) == as_pairs(pairs(0, 3))


def test_a_row_has_the_limit_of_every_format(tmp_path, monkeypatch):
    monkeypatch.setattr(workbook, "LONGEST", 100)
    file = saved(book_of(Data=[HEADER, ["Why?", "So."], ["x" * 60, "y" * 60]]), tmp_path)
    assert "row 3 has more than" in refusal(file)


def test_a_huge_cell_is_refused_before_it_is_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(markup, "_LONGEST_TEXT", 100_000)
    cell = f'<c r="B2" t="inlineStr"><is><t>{"x" * 300_000}</t></is></c>'
    assert "a cell has more than" in refusal(with_cell(tmp_path, cell))


def test_sheets_that_describe_the_table_are_named_and_left_out(tmp_path):
    legend = [["column", "meaning"], ["question", "What the customer has written to us"]]
    file = saved(
        book_of(**{"Read me": [["Exported on Monday"]], "Data": [HEADER, *pairs(0, 60)], "Legend": legend}), tmp_path
    )
    lines = report(file)
    assert lines["documents"].startswith("60 in all")
    assert re.findall(r"sheet (.*?) of", lines["left out"]) == ["Read me", "Legend"]


@pytest.mark.parametrize("header", [HEADER, ["Frage", "id"]])
def test_a_sheet_with_other_columns_is_refused_with_the_flag_that_leaves_it_out(tmp_path, header):
    rows = [[question, n] for n, (question, _) in enumerate(pairs(0, 9))]
    file = saved(
        book_of(Prices=[["item", "price"], ["lamp", 5], ["desk", 9]], **{"Our data": [header, *rows]}), tmp_path
    )
    line = refusal(file)
    assert advised(line, "sheet")[0] == "Our data"
    assert "--data.format" not in line
    assert len(documents(file_of(file.read_bytes(), "a.xlsx", sheet="Our data"))) == 9


def test_sheets_without_a_header_are_read_with_the_advised_numbers(tmp_path):
    file = saved(book_of(One=pairs(0, 10), Two=[[None, *row] for row in pairs(10, 20)]), tmp_path)
    assert advised(refusal(file), "column")[-1] == "1,2"
    assert exchanges(file, column="1,2") == as_pairs(pairs(0, 20))


@pytest.mark.parametrize("suffix", [".csv", ".xlsx"])
@pytest.mark.parametrize(
    ("top", "column"),
    [
        ([["Support answers", "January 2027"], HEADER], ""),
        ([["Exported:", "2027-01-05"], ["By", "Ann"], [], HEADER], ""),
        ([["Support answers", "January 2027"], [], ["Frage", "Antwort"]], "Frage,Antwort"),
        ([["Support answers", "January 2027"], ["Frage", "Antwort"]], "Frage,Antwort"),
        ([["Support answers", "1/5/2027"], ["Q", "A"]], "Q,A"),
        ([["Support answers", "January 2027"], []], "1,2"),
        ([["Content", "January 2027"], [], HEADER], ""),
        ([*([f"This is note {n}.", ""] for n in range(15)), HEADER], ""),
        ([["Frage", "Antwort"], []], "Frage,Antwort"),
    ],
)
def test_a_title_of_two_cells_is_no_header(tmp_path, suffix, top, column):
    file = tmp_path / f"a{suffix}"
    if suffix == ".xlsx":
        book_of(Data=[*top, *pairs(0, 20)]).save(file)
    else:
        with file.open("w", newline="") as opened:
            csv.writer(opened).writerows([*top, *pairs(0, 20)])
    if column:
        assert advised(refusal(file), "column")[-1] == column
    assert exchanges(file, column=column) == as_pairs(pairs(0, 20))


@pytest.mark.parametrize("suffix", [".xlsx", ".ods", ".xls"])
def test_a_damaged_workbook_is_refused_in_one_line(suffix):
    content = (SAVED / f"office{suffix}").read_bytes()
    for cut in (0, 500, len(content) // 2):
        with pytest.raises(UnreadableTextError, match="save it again"):
            documents(file_of(content[:cut], f"a{suffix}"))
    rng = random.Random(0)  # noqa: S311
    whole = documents(file_of(content, f"a{suffix}"))
    for _ in range(30):
        changed = bytearray(content)
        changed[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
        with suppress(UnreadableTextError):
            read = documents(file_of(bytes(changed), f"a{suffix}"))
            assert read == whole or suffix == ".xls"  # which has no checksums
