"""`fedgpt2 conformance` fails a miner only for what the protocol requires."""

import json

import pytest

from fedgpt2.tools.conformance.report import Report
from fedgpt2.tools.conformance.request_writer import Case


@pytest.mark.parametrize(("required", "word", "code"), [(True, "FAIL", 1), (False, "note", 0)])
def test_only_a_required_check_fails_the_miner(capsys, required, word, code):
    for as_json in (False, True):
        report = Report(as_json=as_json)
        report.describe("other 1", {"local steps": False})
        report.add("A rule", "a section", "this", "that", required=required)
        assert report.close() == code
    offers, line, _, printed = capsys.readouterr().out.splitlines()
    assert "lacks local steps" in offers
    assert line.startswith(word)
    check = {"rule": "A rule", "passed": False, "expected": "this", "got": "that", "section": "a section"}
    assert json.loads(printed) == {
        "passed": not required,
        "package": "other 1",
        "offers": {"local steps": False},
        "checks": [check | {"required": required}],
    }


@pytest.mark.parametrize(
    ("required", "binding"), [("reason", [True, True]), ("refusal", [True, False]), ("nothing", [False, False])]
)
def test_a_miner_may_choose_another_reason_but_not_accept_what_it_must_refuse(required, binding):
    case = Case("A rule", "", "bad_message").only(required)
    assert [case.binds(refused=refused) for refused in (False, True)] == binding
