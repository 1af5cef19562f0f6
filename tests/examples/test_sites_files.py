"""The files in examples/sites are what docs/sites.md says they are."""

import csv
import json
import runpy

import pyarrow.parquet as pq

from tests.support.documents import ROOT

FOLDER = ROOT / "examples" / "sites"


def csv_tickets(name):
    with (FOLDER / name).open(newline="") as file:
        return {row["question"]: row["answer"] for row in csv.DictReader(file)}


def test_the_parquet_file_has_the_rows_of_its_script():
    table = runpy.run_path(str(FOLDER / "workshop.py"))["table"]()
    assert pq.read_table(FOLDER / "workshop.parquet").equals(table)


def test_each_site_has_other_categories_and_the_test_asks_new_questions_of_all():
    depot = map(json.loads, (FOLDER / "depot.jsonl").read_text().splitlines())
    workshop = pq.read_table(FOLDER / "workshop.parquet").to_pylist()
    sites = [
        csv_tickets("office.csv"),
        {row["question"]: row["answer"] for row in depot},
        {row["ticket"]: row["team"] for row in workshop},
    ]
    test = csv_tickets("test.csv")
    categories = [category for site in sites for category in set(site.values())]
    assert sorted(categories) == sorted(set(test.values()))
    assert not any(site.keys() & test.keys() for site in sites)
