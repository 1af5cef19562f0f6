"""The files in examples/sites are what docs/sites.md says they are."""

import csv
import json
import runpy

import pyarrow.parquet as pq

from fedgpt2.training.privacy.hyperparameters import min_rows
from tests.support.documents import ROOT

FOLDER = ROOT / "examples" / "sites"


def csv_tickets(name):
    with (FOLDER / name).open(newline="") as file:
        return {row["question"]: row["answer"] for row in csv.DictReader(file)}


def test_the_files_are_those_that_their_script_writes(tmp_path):
    runpy.run_path(str(FOLDER / "write_files.py"))["write_files"](tmp_path)
    for name in ("office.csv", "depot.jsonl"):
        assert (FOLDER / name).read_text() == (tmp_path / name).read_text()
    assert pq.read_table(FOLDER / "workshop.parquet").equals(pq.read_table(tmp_path / "workshop.parquet"))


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
    assert not [question for question in test for site in sites for ticket in site if question in ticket]
    assert sum(map(len, sites)) > 1.5 * min_rows(len(sites), 8.0)
