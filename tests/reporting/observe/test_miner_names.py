"""Miners' names stay harmless text wherever they are shown, and nobody passes as another."""

import io
import json

import pytest
from rich.cells import cell_len
from rich.console import Console

from fedgpt2.protocol.round_record import Work
from fedgpt2.reporting.observe.console import Live
from fedgpt2.reporting.observe.log_format import lines_for
from fedgpt2.reporting.observe.miner_names import Names, short_key
from fedgpt2.reporting.observe.observer import Both, Observer
from tests.support.hostile_names import ADA, HOSTILE, NAMES, RIVAL, is_harmless, key
from tests.support.records import miner_record, round_record


@pytest.mark.parametrize("copy", ["Ada Li", "ADA-LI", "Adä Ll", "\u0410d\u0430 L1", "Ada\u200b Li", " AdaLi."])
def test_a_name_that_looks_like_an_earlier_one_gets_a_number(copy: str) -> None:
    names = Names({ADA: "Ada Li", key(2): "Bob", RIVAL: copy})
    names.set(ADA, "Ada Li")  # connects again
    assert (names.shown[ADA], names.shown[key(2)]) == ("Ada Li", "Bob")
    assert names.shown[RIVAL].endswith(" #2")


def test_an_earlier_miner_does_not_win_a_name_by_changing_to_it() -> None:
    names = Names({RIVAL: "Eve", ADA: "Ada"})
    assert names.set(RIVAL, "Ada")[RIVAL] == "Ada #2"
    assert names.set(ADA, "") == {ADA: "", RIVAL: "Ada"}
    assert names.shown == {RIVAL: "Ada"}


@pytest.mark.parametrize("name", [ADA, short_key(ADA), "10.0.0.1:8091", "Ada #2", f"Ada ({short_key(ADA)})"])
def test_a_name_cannot_imitate_a_key_an_address_or_a_number(name: str) -> None:
    shown, _, rest = Names({RIVAL: name}).label(RIVAL).partition(" (")
    assert rest == f"{short_key(RIVAL)})"
    assert not set(shown) & set("…:#()")


def test_without_a_name_a_miner_is_its_address_or_short_key() -> None:
    assert [Names().label(ADA, axon) for axon in ("h:1", ADA, "")] == ["h:1", short_key(ADA), short_key(ADA)]


def test_notices_get_names_but_keep_the_hotkeys_that_are_to_be_copied() -> None:
    names = Names({ADA: "Ada"})
    assert names.within(f"{RIVAL} joins, like {ADA}") == f"{short_key(RIVAL)} joins, like Ada ({short_key(ADA)})"
    for line in (f"{ADA}@h:1", f"use --axons {ADA}", f"this validator, {RIVAL}, leads"):
        assert names.within(line) == line


def tell(observer: Observer) -> None:
    """A round in which invited miners with hostile names have failed, and a notice about each."""
    for hotkey, name in NAMES.items():
        Both(Observer(), observer).named(hotkey, name)
        observer.notice(f"{hotkey}: slow")
    work = Work(tokens=9, verified=1.0, low=0.9, high=1.0, paid=1.0, total=4321)
    failure = {"reason": "late", "work": work, "rating": 99.0, "sigma": 1.0}
    observer.round_done(round_record(1, [miner_record(hotkey, axon=hotkey, **failure) for hotkey in NAMES]))


def test_plain_lines_show_hostile_names_as_text() -> None:
    stream = io.StringIO()
    tell(lines_for(stream, "lines"))
    text = stream.getvalue()
    assert is_harmless(text)
    assert max(map(cell_len, text.splitlines())) <= 100
    assert text.count(f"Ada ({short_key(ADA)})") == text.count(f"Ada #2 ({short_key(RIVAL)})") == 2
    assert not any(hotkey in text for hotkey in NAMES)


def test_the_live_console_shows_names_and_one_figure_of_credit() -> None:
    console = Console(file=io.StringIO(), width=100, height=40, record=True)
    live = Live(console)
    tell(live)
    console.print(live.render())
    text = console.export_text()
    assert is_harmless(text)
    assert f"Ada #2 ({short_key(RIVAL)})" in text
    assert text.count("4,321") == len(HOSTILE) + 2
    assert "99.0" not in text
    assert not any(hotkey in text for hotkey in NAMES)


def test_json_lines_have_the_names() -> None:
    stream = io.StringIO()
    observer = lines_for(stream, "json")
    observer.named(ADA, "Ada")
    observer.named(RIVAL, "")
    (line,) = map(json.loads, stream.getvalue().splitlines())
    assert (line["event"], line["hotkey"], line["name"]) == ("named", ADA, "Ada")
