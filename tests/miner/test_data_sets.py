"""A protected site seals its file at home, and spends the budget of the data set that its owner has named."""

import csv
import hashlib
import json
import re
import shutil
import stat
from pathlib import Path

import pytest

from fedgpt2.cli.main import main
from fedgpt2.errors import CorpusError, Refused, RunDirectoryError, SetupError, UsageError
from fedgpt2.miner.site.data_sets import OverlapError, account_file
from fedgpt2.miner.site.sealing import discard_answers
from fedgpt2.training.privacy.accounting import cost_of
from tests.support.documents import ROOT
from tests.support.pasting import pasted
from tests.support.sites import begin, budgets, snapshot, spend, started

RUN, OTHER_RUN = "ab" * 32, "cd" * 32
SITE = Path("site")
PERSONS = ("--data.person", "patient")
RECORDS = ("--data.person", "none")
TWO_RUNS = pytest.approx(4.4, abs=0.1)  # the ε of two runs at ε = 3


@pytest.fixture(autouse=True)
def _at_home(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)


def words(seed, size=40):
    return hashlib.shake_128(str(seed).encode()).hexdigest(size // 2)


def notes(numbers):
    return [{"question": words(number), "answer": f"ward {number % 3}"} for number in numbers]


def visits(numbers):
    return [{"patient": place // 2} | note for place, note in enumerate(notes(numbers))]


def write(name, rows):
    with Path(name).open("w", newline="") as file:
        if name.endswith(".csv"):
            csv.writer(file).writerows([rows[0].keys(), *(row.values() for row in rows)])
        else:
            file.writelines(json.dumps(row) + "\n" for row in rows)
    return name


def sealed(file, *flags, run_id=""):
    with started(file, SITE, *flags, run_id=run_id) as sealing:
        return sealing.present


def refusal(file, *flags, kind=UsageError):
    with pytest.raises(kind) as refused:
        sealed(file, *flags)
    return str(refused.value)


def advised(line, flag):
    return pasted(re.search(rf"{flag} [^,;]+", line)[0])


def spent():
    return {name: each["epsilon"] for name, each in budgets().items()}


def begun(file):
    with started(file, SITE) as sealing:
        return begin(sealing, RUN).sealed


@pytest.mark.parametrize("run_id", [RUN, ""], ids=["same link", "new link"])
@pytest.mark.parametrize(
    "change",
    [
        lambda file: write(file, notes(range(1, 41))),
        lambda file: write(file, notes(range(100, 120))),
        lambda file: Path(file).write_bytes(b"\0\xff" * 9),
        lambda file: Path(file).unlink(),
    ],
    ids=["edited", "replaced", "spoilt", "deleted"],
)
def test_no_change_of_the_file_reaches_a_run_that_has_begun(change, run_id):
    first = begun(write("a.csv", notes(range(40))))
    before = spent()
    change("a.csv")
    with started("a.csv", SITE, run_id=run_id) as sealing:
        assert begin(sealing, RUN).sealed.digest == first.digest
    assert spent() == before


def test_a_new_run_gets_the_file_as_it_is_and_never_the_set_of_another_run():
    begun(write("a.csv", notes(range(40))))
    Path("a.csv").unlink()
    with started("a.csv", SITE) as sealing, pytest.raises(SetupError, match=r"a\.csv"):
        begin(sealing, OTHER_RUN)
    with started(write("a.csv", notes(range(50))), SITE) as sealing:
        assert len(begin(sealing, OTHER_RUN).sealed.units) == 50


def test_before_the_first_step_each_start_seals_anew_and_leaves_no_copy():
    for count in (40, 50):
        with started(write("a.csv", notes(range(count))), SITE, run_id=RUN) as sealing:
            assert len(sealing.record(RUN, "terms", 1.0)[1].sealed.units) == count
        assert not snapshot(SITE)
    assert len(sealed("a.csv").sealed.units) == 50
    assert not snapshot(SITE)


def test_the_sealed_copy_is_private_and_the_account_has_no_text():
    begun(write("a.csv", notes(range(40))))
    (copy,) = snapshot(SITE)
    assert not any(stat.S_IMODE(each.stat().st_mode) & 0o077 for each in (copy, copy.parent, account_file().parent))
    assert not any(words(0).encode() in content for content in snapshot(account_file().parent).values())

    discard_answers(SITE, RUN)
    assert not snapshot(SITE)
    assert sealed("a.csv", run_id=RUN) is None


def test_a_damaged_copy_is_not_trained_on():
    begun(write("a.csv", notes(range(40))))
    ((copy, content),) = snapshot(SITE).items()
    copy.write_bytes(content[:-1])
    with pytest.raises(RunDirectoryError, match="damaged"):
        sealed("a.csv", run_id=RUN)


def test_a_file_keeps_its_name_and_budget_through_any_edit():
    assert spend(write("a.csv", notes(range(40))), 3, "--privacy.name", "clinic") == "clinic"
    assert spend(write("a.csv", notes(range(100, 120))), 3) == "clinic"
    assert spend(write("moved.jsonl", notes(range(40))), 0.01, "--privacy.name", "clinic") == "clinic"
    assert spent() == {"clinic": TWO_RUNS}


def test_other_files_with_one_name_have_budgets_of_their_own():
    Path("other").mkdir()
    names = [
        spend(write(file, notes(range(first, first + 9))), 3) for file, first in (("a.csv", 0), ("other/a.csv", 9))
    ]
    assert spent() == dict.fromkeys(names, pytest.approx(3, abs=0.01))
    assert len(set(names)) == 2


def test_the_owner_names_the_unit_and_may_change_it_until_something_is_spent():
    line = refusal(write("a.csv", visits(range(40))))
    assert all(part in line for part in ("patient", "--data.person none"))
    assert len(sealed("a.csv", *RECORDS).sealed.units) == 40
    assert len(sealed("a.csv", *PERSONS).sealed.units) == 20
    spend("a.csv", 3, *PERSONS)
    assert advised(refusal("a.csv"), "--data.person") == list(PERSONS)


@pytest.mark.parametrize(("first", "then"), [(RECORDS, PERSONS), (PERSONS, RECORDS)])
def test_what_one_unit_has_spent_gives_no_budget_for_another(first, then):
    name = spend(write("a.csv", visits(range(40))), 3, *first)
    shutil.copy("a.csv", "copy.csv")
    before = budgets()
    refusal("copy.csv", *then, "--privacy.same_as", name)
    line = refusal("a.csv", *then)
    assert budgets() == before

    anew = spend("a.csv", 2, *then, *advised(line, "--privacy.name"))
    assert spent() == pytest.approx({name: 3, anew: 2}, abs=0.01)


def with_passage(seed):
    return [{"text": f"{words(seed, 102 * seed)} {words('passage', 800)} {words(-seed)}"}]


OVERLAPS = {
    "a copy": (notes(range(40)), "b.csv", notes(range(40)), ()),
    "another format": (notes(range(40)), "b.jsonl", notes(range(40)), ()),
    "other columns": (notes(range(40)), "b.csv", notes(range(40)), ("--data.column", "answer", *RECORDS)),
    "one record": (notes(range(40)), "b.csv", notes(range(39, 80)), ()),
    "other answers": (notes(range(40)), "b.csv", [each | {"answer": "?"} for each in notes(range(40))], ()),
    "other words": (
        notes(range(40)),
        "b.csv",
        [each | {"ward": 1} for each in notes(range(40))],
        ("--data.question", "Diagnose: {question}", "--data.answer", "{answer}", *RECORDS),
    ),
    "a passage": (with_passage(1), "b.jsonl", with_passage(2), ()),
}


@pytest.mark.parametrize("verdict", ["same_as", "apart_from"])
@pytest.mark.parametrize("kind", OVERLAPS)
def test_an_overlap_stops_a_site_at_home_until_its_owner_has_judged_it_once(kind, verdict):
    first, file, rows, flags = OVERLAPS[kind]
    name = spend(write("a.csv", first), 3)
    before = budgets()
    line = refusal(write(file, rows), *flags, kind=OverlapError)
    assert budgets() == before
    assert not snapshot(SITE)

    second = spend(file, 3, *flags, *advised(line, f"--privacy.{verdict}"))
    assert spent() == dict.fromkeys((name, second), TWO_RUNS if verdict == "same_as" else pytest.approx(3, abs=0.01))
    assert (sealed("a.csv").name, sealed(file, *flags).name) == (name, second)


def test_sets_with_the_same_data_share_one_budget_in_every_direction():
    names = [spend(write(file, notes(numbers)), 3) for file, numbers in (("a.csv", range(9)), ("b.csv", range(9, 20)))]
    line = refusal(write("both.csv", notes(range(20))), kind=OverlapError)
    assert names[1] in refusal("both.csv", "--privacy.same_as", names[0], kind=OverlapError)
    names.append(sealed("both.csv", *advised(line, "--privacy.same_as")).name)
    assert spent() == dict.fromkeys(names, TWO_RUNS)

    spend("a.csv", 8)
    assert spent() == dict.fromkeys(names, pytest.approx(8))
    spend("b.csv", 8)
    assert spent() == dict.fromkeys(names, pytest.approx(8))


def test_the_owner_is_asked_again_when_an_overlap_has_grown():
    name = spend(write("a.csv", notes(range(40))), 3)
    sealed(write("b.csv", notes(range(39, 80))), "--privacy.apart_from", name)
    sealed(write("b.csv", notes(range(39, 90))))
    refusal(write("b.csv", notes(range(38, 90))), kind=OverlapError)
    line = refusal("b.csv", "--privacy.apart_from", name, kind=OverlapError)  # as in a script
    assert spent()[sealed("b.csv", *advised(line, "--privacy.apart_from")).name] == 0


def test_another_column_of_persons_is_another_unit():
    rows = [row | {"visit": place} for place, row in enumerate(visits(range(40)))]
    name = spend(write("a.csv", rows), 3, *PERSONS)
    line = refusal(shutil.copy("a.csv", "copy.csv"), "--data.person", "visit", "--privacy.same_as", name)
    assert advised(line, "--data.person") == list(PERSONS)


@pytest.mark.parametrize("second", ["a.csv", "copy.csv"])
def test_a_site_that_waits_pays_nothing_once_its_data_has_got_another_unit(second):
    shutil.copy(write("a.csv", visits(range(40))), "copy.csv")
    with started("a.csv", SITE, *RECORDS) as waiting:
        spend(second, 3, *PERSONS, "--privacy.same_as", "a.csv")
        with pytest.raises(Refused, match="another unit"):
            begin(waiting, RUN)
    assert spent()["a.csv"] == pytest.approx(3, abs=0.01)


def test_what_records_have_spent_gives_no_budget_for_files_that_join_them():
    name = spend(write("a.csv", notes(range(9))), 3)
    Path("a.txt").write_text("\n".join(each["question"] for each in notes(range(9))))
    assert "gives no ε" in refusal("a.txt", "--privacy.same_as", name)


def test_all_counts_of_a_run_are_a_part_of_its_epsilon():
    for count in range(40, 46):
        with started(write("a.csv", notes(range(count))), SITE, "--privacy.epsilon", "20") as sealing:
            sealing.record(RUN, "terms", 8)[0].count(cost_of(8), 0.01, lambda _weight: b"{}")
            if count == 45:
                begin(sealing, RUN, 8)
    assert spent()["a.csv"] == pytest.approx(8, abs=1e-3)


@pytest.mark.parametrize("count", [40, 41], ids=["unchanged", "changed"])
def test_nothing_tells_whether_the_file_has_changed_between_two_starts(count):
    counts = iter([b"1", b"2"])
    for size in (40, count):
        with started(write("a.csv", notes(range(size))), SITE) as sealing:
            sent = sealing.record(RUN, "terms", 1)[0].count(cost_of(1), 0.01, lambda _weight: next(counts))
    assert sent == b"2"

    begun(write("a.csv", notes(range(40))))
    discard_answers(SITE, RUN)
    with started(write("a.csv", notes(range(count))), SITE) as sealing, pytest.raises(Refused, match="has ended"):
        sealing.record(RUN, "terms", 1)


def test_a_run_that_has_begun_follows_stricter_flags_or_stops():
    other = spend(write("b.csv", notes(range(100, 120))), 8)
    with started(write("a.csv", visits(range(40))), SITE, *RECORDS) as sealing:
        begin(sealing, RUN, 3)
    with pytest.raises(UsageError, match="each record"):
        sealed("a.csv", *PERSONS, run_id=RUN)
    for flags in (("--privacy.epsilon", "1"), ("--privacy.same_as", other)):
        with started("a.csv", SITE, *RECORDS, *flags, run_id=RUN) as sealing, pytest.raises(Refused, match="budget"):
            begin(sealing, RUN, 3)


def test_lines_overlap_their_paragraphs():
    for name in ("a.txt", "b.txt"):
        Path(name).write_text("\n\n".join(f"{words(number)}\n{words(-number)}" for number in range(1, 9)))
    spend("a.txt", 3, "--data.record", "line")
    refusal("b.txt", "--data.record", "paragraph", kind=OverlapError)


def test_a_conversation_in_two_files_is_one_unit_or_refused():
    Path("logs").mkdir()
    for month in ("may", "june"):
        turns = [{"role": role, "content": f"{role} in {month}"} for role in ("user", "assistant")]
        write(f"logs/{month}.csv", [{"conversation_id": 7} | turn for turn in turns])
    assert "--data.person" in refusal("logs", kind=CorpusError)
    assert len(sealed("logs", "--data.person", "conversation_id").sealed.units) == 1


def test_made_up_rows_with_the_ids_and_labels_of_real_ones_share_nothing():
    spend(write("rehearsal.csv", visits(range(40))), 8, *PERSONS)
    name = spend(write("real.csv", visits(range(100, 140))), 3, *PERSONS)
    assert spent()[name] == pytest.approx(3, abs=0.01)


def test_the_sites_of_the_example_can_share_a_computer():
    folder = ROOT / "examples" / "sites"
    for name, *flags in (["office.csv"], ["depot.jsonl"], ["workshop.parquet", "--data.column", "ticket,team"]):
        spend(folder / name, 8, *flags)
    assert list(spent().values()) == pytest.approx([8] * 3)


@pytest.mark.parametrize("earlier", [range(100, 140), range(1), range(40)], ids=["none", "one", "all"])
def test_neither_the_units_nor_their_weight_depend_on_an_overlap(earlier):
    alone = sealed(write("b.csv", notes(range(40)))).sealed
    account_file().unlink()
    name = spend(write("a.csv", notes(earlier)), 8)
    with started("b.csv", SITE, "--privacy.apart_from", name) as sealing:
        own = begin(sealing, RUN, 8)
    assert own.sealed == alone
    assert spent()[own.name] == pytest.approx(8)


@pytest.mark.parametrize("flags", ["same_as b.cvs", "apart_from b.cvs", "same_as a.csv --privacy.apart_from a.csv"])
def test_a_verdict_that_makes_no_sense_changes_nothing(flags):
    spend(write("a.csv", notes(range(40))), 3)
    before = budgets()
    assert flags.split()[1] in refusal(write("b.csv", notes(range(50, 60))), *f"--privacy.{flags}".split())
    assert budgets() == before


def test_a_command_lists_the_sets(capsys):
    assert main(["data", "budgets"]) == 0
    assert str(account_file()) in capsys.readouterr().out
    assert budgets() == {}

    spend(write("a.csv", visits(range(40))), 3, *PERSONS, "--privacy.name", "clinic")
    sealed(shutil.copy("a.csv", "copy.csv"), *PERSONS, "--privacy.same_as", "clinic")
    assert budgets()["clinic"] == {
        "name": "clinic",
        "unit": "person by patient",
        "units": 20,
        "epsilon": pytest.approx(3, abs=0.01),
        "assumption": "",
        "same_as": ["copy.csv"],
        "files": [str(Path("a.csv").resolve())],
    }
    assert main(["data", "budgets"]) == 0
    _, clinic, copy = capsys.readouterr().out.splitlines()
    assert all(part in clinic for part in ("clinic", "patient", " 20 ", " 3.0 ", "a.csv", "copy.csv"))
    assert " 3.0 " in copy


@pytest.mark.parametrize("has_account", [False, True])
@pytest.mark.parametrize(
    "command",
    [
        "data budgets",
        "data verify --data.sites 2 --model.preset 1x2x8x32 --data.source b.csv",
        "doctor join --device cpu --model.preset 1x2x8x32 --wallet.path keys --run.dir site --data.own b.csv",
    ],
    ids=["budgets", "verify", "doctor"],
)
def test_reading_writes_nothing(command, has_account, capsys):
    flags = []
    if has_account:
        name = spend(write("a.csv", notes(range(40))), 3)
        flags = ["--privacy.same_as", name] * ("b.csv" in command)
    write("b.csv", notes(range(40)))
    before = snapshot(Path("state"))
    main([*command.split(), *flags])
    assert "budgets" in command or " records" in capsys.readouterr().out
    assert snapshot(Path("state")) == before
    assert Path("state").exists() == has_account
    assert not list(SITE.rglob("sealed"))
