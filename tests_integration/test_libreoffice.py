"""A workbook gives the rows of the CSV files that LibreOffice saves from it, in each of its formats."""

import csv
import subprocess

import pytest
from tests.data.books import drawn_book
from tests.data.formats.test_workbooks import exchanges

SEEDS = range(40)
AS_SHOWN = "csv:Text - txt - csv (StarCalc):44,34,76,1,,1033,false,true,true,false,false,-1"  # a file for each sheet
QUESTIONS, ANSWERS = {"question", "Prompt", "instruction"}, {"answer", "Response", "output"}


def convert(files, kind, folder):
    profile = f"-env:UserInstallation={(folder.parent / 'profile').as_uri()}"
    command = ["soffice", profile, "--headless", "--convert-to", kind, "--outdir", folder, *files]
    subprocess.run(command, check=True, capture_output=True, env={"PATH": "/usr/bin:/bin", "LANG": "C.UTF-8"})


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The seeded workbooks as a script has written them, and as LibreOffice saves them."""
    folder = tmp_path_factory.mktemp("workbooks")
    (folder / "script").mkdir()
    files = [folder / "script" / f"{seed}.xlsx" for seed in SEEDS]
    for seed, file in zip(SEEDS, files, strict=True):
        drawn_book(seed).book.save(file)
    for kind in ("xlsx", "ods", "xls"):
        convert(files, kind, folder / kind)
    return folder


def saved_exchanges(file):
    with file.open(newline="", encoding="utf-8") as opened:
        rows = list(csv.reader(opened))
    header = next(row for row in rows if QUESTIONS.intersection(row))
    asking, answering = (header.index(*names.intersection(header)) for names in (QUESTIONS, ANSWERS))
    below = rows[rows.index(header) + 1 :]
    return [(row[asking], row[answering].strip()) for row in below if row[asking]]  # spaces align the numbers


@pytest.mark.parametrize("writer", ["script", "xlsx", "ods", "xls"])
def test_a_workbook_has_the_rows_of_its_csv_files_but_for_hidden_ones(folder, writer):
    files = sorted((folder / writer).iterdir())
    assert len(files) == len(SEEDS)
    saved = folder / f"csv-{writer}"
    convert(files, AS_SHOWN, saved)
    for file in files:
        drawn = drawn_book(int(file.stem))
        rows = [row for sheet in drawn.exchanges for row in saved_exchanges(saved / f"{file.stem}-{sheet}.csv")]
        assert exchanges(file) == [row for row in rows if row[0] not in drawn.hidden], file.name
