"""Write workbooks: from given rows, or seeded ones with formats, titles, notes and several sheets."""

import random
from dataclasses import dataclass, field
from datetime import datetime, timedelta

import openpyxl

HEADER = ["question", "answer"]
MONTHS = "January February March April May June July August September October November December".split()  # noqa: SIM905
HEADERS = (["question", "answer"], ["id", "Prompt", "Response", "Was it helpful?"], ["output", "due", "instruction"])
TITLES = ([], [["Support answers"]], [["Support answers", "January 2027"], []], [[], ["Exported", "by Ann"], ["Draft"]])


def pairs(first, stop):
    return [[f"What do we say about order number {n}?", f"Parcel {n} leaves on Monday."] for n in range(first, stop)]


def book_of(**sheets):
    """Return a workbook with the rows of each sheet. A cell may be a pair of its value and its number format."""
    book = openpyxl.Workbook()
    book.remove(book.active)
    for name, rows in sheets.items():
        sheet = book.create_sheet(name)
        for number, row in enumerate(rows, 1):
            for column, cell in enumerate(row, 1):
                if isinstance(cell, tuple):
                    sheet.cell(number, column, cell[0]).number_format = cell[1]
                elif cell is not None:
                    sheet.cell(number, column, cell)
    return book


def any_answer(rng):
    """Return a value, a number format, and the text that a spreadsheet in the United States shows for them."""
    whole, cents = rng.randrange(1, 99_999), rng.randrange(1, 10**8)
    amount = f"{cents // 100:,}.{cents % 100:02}"
    # LibreOffice 7.4 shows some whole seconds as the one before, since a float of days lies just below them.
    at = datetime(1950, 1, 1) + timedelta(seconds=rng.randrange(3 * 10**9) + 0.25)
    minutes = rng.randrange(1, 200_000)
    return rng.choice(
        [
            (f"Parcel {whole} is late.\nSorry, <Ann> & Zoë", "General", f"Parcel {whole} is late.\nSorry, <Ann> & Zoë"),
            (f"00{whole}", "@", f"00{whole}"),
            ("Ann", '"Dear "@', "Dear Ann"),
            (whole % 2 == 0, '"TRUE";"TRUE";"FALSE"', str(whole % 2 == 0).upper()),
            (float(whole), "General", str(whole)),
            (10**12 + cents, "General", str(10**12 + cents)),
            (whole + 0.1 + 0.2, "General", f"{whole}.3"),
            (whole, "00000", f"{whole:05}"),
            (whole, '0 "days"', f"{whole} days"),
            (5_550_000_000 + whole, "(000) 000-0000", f"(555) 0{whole // 10**4:02}-{whole % 10**4:04}"),
            (whole / 100, "0%", f"{whole}%"),
            (whole / 1000, "0.0%", f"{whole // 10}.{whole % 10}%"),
            (whole + 0.5, "0", str(whole + 1)),
            (whole + 0.75, "# ?/?", f"{whole} 3/4"),
            (1234.0, "0.00E+00", "1.23E+03"),
            (cents / 100, "#,##0.00", amount),
            (cents / 100, "[$$-409]#,##0.00", f"${amount}"),
            (cents / 100, "#,##0.00\\ [$€-407]", f"{amount} €"),
            (-cents / 100, "#,##0.00_);[Red](#,##0.00)", f"({amount})"),
            (cents / 100, '_("$"* #,##0.00_);_("$"* \\(#,##0.00\\);_("$"* "-"??_);_(@_)', f"${amount}"),
            (at, "yyyy-mm-dd", f"{at:%Y-%m-%d}"),
            (at, "dd.mm.yyyy hh:mm", f"{at:%d.%m.%Y %H:%M}"),
            (at, "yyyy\\-mm\\-dd\\ hh:mm:ss", f"{at:%Y-%m-%d %H:%M:%S}"),
            (at.date(), "mm-dd-yy", f"{at.month}/{at.day}/{at.year}"),  # openpyxl's name of the short date
            (at.date(), "[$-409]mmmm d, yyyy;@", f"{MONTHS[at.month - 1]} {at.day}, {at.year}"),
            (at.date(), 'yyyy"年"m"月"d"日"', f"{at.year}年{at.month}月{at.day}日"),
            (at.time(), "h:mm AM/PM", f"{(at.hour + 11) % 12 + 1}:{at.minute:02} {'AP'[at.hour // 12]}M"),
            (minutes / 1440, "[h]:mm", f"{minutes // 60}:{minutes % 60:02}"),
        ]
    )


@dataclass
class Drawn:
    """A seeded workbook, and what its owner means."""

    book: openpyxl.Workbook
    exchanges: dict[str, list[tuple[str, str]]] = field(default_factory=dict)  # that each table shows, by its sheet
    hidden: set[str] = field(default_factory=set)  # the questions of the hidden rows


def drawn_book(seed):
    rng = random.Random(seed)  # noqa: S311
    names = rng.sample(["Data", "May 2027", "Ärger", "Sheet2"], rng.randint(1, 3))
    drawn = Drawn(book_of(**{name: [] for name in names}))
    if rng.random() < 0.2:
        drawn.book.epoch = openpyxl.utils.datetime.CALENDAR_MAC_1904
    for name in names:
        _fill(drawn, drawn.book[name], rng)
    if rng.random() < 0.5:
        drawn.book.create_sheet(rng.choice(["Read me", "Notes", "Sheet9"]), rng.randint(0, 1))["A1"] = "Ask Ann first."
    if rng.random() < 0.5:
        old = drawn.book.create_sheet("Old")
        old.sheet_state = "hidden"
        for row in (HEADER, *pairs(0, 3)):
            old.append(row)
    return drawn


def _fill(drawn, sheet, rng):
    header, titles, left = rng.choice(HEADERS), rng.choice(TITLES), rng.choice([1, 1, 3])
    for number, row in enumerate([*titles, header], 1):
        for column, text in enumerate(row, left):
            sheet.cell(number, column, text)
    places = {name.lower(): column for column, name in enumerate(header, left)}
    asking = next(places.pop(name) for name in ("question", "prompt", "instruction") if name in places)
    answering = next(places.pop(name) for name in ("answer", "response", "output") if name in places)
    drawn.exchanges[sheet.title] = []
    number = len(titles) + 1
    for place in range(rng.randint(6, 30)):
        number += rng.choice([1] * 9 + [3])
        question = f"What does {sheet.title} have in row {number}?"
        value, code, shown = any_answer(rng)
        sheet.cell(number, asking, question)
        sheet.cell(number, answering, value).number_format = code
        for column in places.values():
            sheet.cell(number, column, rng.choice([place, "#N/A", None]))
        if rng.random() < 0.1:
            sheet.cell(number, left + len(header) + rng.randint(0, 3), "ask Bob whether this is still true")
        if place and rng.random() < 0.1:
            sheet.row_dimensions[number].hidden = True
            drawn.hidden.add(question)
        else:
            drawn.exchanges[sheet.title].append((question, shown))
