"""A miner keeps each state for as long as a validator may ask for it, and within bounds."""

import errno
import os

import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET

from fedgpt2.errors import Reason, Refused, RunDirectoryError
from fedgpt2.miner import kept_states
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.protocol.messages import Receipt
from tests.network.link.orders import issue

RUN = "ab" * 32
SIZE = 100  # of a state


def body(name):
    return name.encode().ljust(SIZE, b".")


def digest(name):
    return blake3(body(name)).hexdigest()


def keep(states, number, *names, sender="leader", run=RUN):
    order = issue(round=number, sender=sender, run_id=run).order
    states.keep(order, {digest(name): body(name) for name in names})


def receipt(states, number, opens=None, sender="leader", run=RUN):
    same = dict.fromkeys(("work_id", "model", "ledger_head"), RUN)
    fields = {"run_id": run, "round": number, "sender": sender, "receiver": "miner", "status": "admitted"}
    return states.take_receipt(Receipt(**fields, **same, applied=True, opens=digest(opens) if opens else UNSET))


def has(states, name):
    try:
        return states.read(digest(name), 0, SIZE) == body(name)
    except Refused as refusal:
        if refusal.reason is not Reason.UNKNOWN_BLOB:
            raise
        return False


def kept(states, names):
    return "".join(name for name in names if has(states, name))


def files(folder):
    return "".join(sorted(path.read_text().rstrip(".") for path in folder.glob("*")))


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "states"


@pytest.fixture
def states(folder):
    return KeptStates(folder)


@pytest.fixture
def room(monkeypatch):
    """Give the host so little memory that its share for states has room for some of them."""
    return lambda count: monkeypatch.setattr(kept_states, "physical_memory", lambda: 4 * count * SIZE)


def test_a_receipt_ends_the_states_up_to_its_round_and_the_disk_is_not_touched(states, folder):
    for number, names in enumerate(("ab", "cd", "ef"), 1):
        keep(states, number, *names)
    assert not receipt(states, 2)
    assert kept(states, "abcdef") == "ef"
    assert not folder.exists()


def test_a_receipt_leaves_the_states_of_other_runs_and_validators(states):
    keep(states, 1, "a", run="cd" * 32)
    keep(states, 1, "b", sender="other")
    receipt(states, 9)
    assert kept(states, "ab") == "ab"


def test_an_opened_state_stays_until_its_run_opens_another(states, folder):
    keep(states, 1, "a", "b")
    assert receipt(states, 1, opens="b")
    keep(states, 2, "c")
    receipt(states, 2)
    assert (kept(states, "abc"), files(folder)) == ("b", "b")
    keep(states, 3, "d")
    receipt(states, 3, opens="d")
    assert (kept(states, "abcd"), files(folder)) == ("d", "d")


def test_a_repeated_receipt_changes_nothing(states, folder):
    for number, name in enumerate("ab", 1):
        keep(states, number, name)
        receipt(states, number, opens=name)
    assert receipt(states, 2, opens="b")
    assert not receipt(states, 1, opens="a")
    assert (kept(states, "ab"), files(folder)) == ("b", "b")


def test_a_state_that_two_rounds_name_outlasts_the_first_receipt(states):
    keep(states, 1, "a")
    keep(states, 2, "a")
    receipt(states, 1)
    assert has(states, "a")


@pytest.mark.parametrize("is_on_disk", [False, True])
@pytest.mark.parametrize(("start", "length"), [(0, 3), (1, 500), (SIZE - 1, 9), (SIZE, 9), (10**15 - 1, 9), (0, 0)])
def test_a_piece_ends_with_the_state(states, is_on_disk, start, length):
    keep(states, 1, "a")
    if is_on_disk:
        states.close()
    assert states.read(digest("a"), start, length) == body("a")[start : start + length]


def test_a_clean_restart_loses_nothing(states, folder):
    keep(states, 1, "a")
    receipt(states, 1, opens="a")
    keep(states, 2, "b", "c")
    keep(states, 3, "d")
    states.close()
    again = KeptStates(folder)
    assert kept(again, "abcd") == "abcd"
    assert receipt(again, 2, opens="c")
    assert (kept(again, "abcd"), files(folder)) == ("cd", "cd")


def test_a_crash_loses_only_the_states_without_a_receipt_and_says_if_one_is_checked(states, folder, caplog):
    keep(states, 1, "a")
    receipt(states, 1, opens="a")
    keep(states, 2, "b")
    again = KeptStates(folder)
    assert kept(again, "ab") == "a"
    assert not receipt(again, 2, opens="b")
    assert "round 2 checks a step whose state is lost" in caplog.text


def test_a_validator_that_has_taken_over_can_open_a_state_of_the_one_before(states, folder):
    keep(states, 1, "a")
    assert receipt(states, 1, opens="a", sender="successor")
    receipt(states, 1)
    assert kept(KeptStates(folder), "a") == "a"


def test_a_receipt_is_taken_although_the_file_of_its_state_is_gone(states, folder):
    keep(states, 1, "a", "b")
    states.close()
    next(folder.glob(f"*{digest('a')}")).unlink()
    assert not has(states, "a")
    assert not receipt(states, 1, opens="a")
    assert files(folder) == ""


def test_on_a_full_disk_states_stay_in_memory(states, folder, monkeypatch, caplog):
    def write_half(path, parts, **_options):
        path.write_bytes(parts[0][: SIZE // 2])
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(kept_states, "write_parts", write_half)
        keep(states, 1, "a")
        assert receipt(states, 1, opens="a")
    assert (kept(states, "a"), files(folder)) == ("a", "")
    assert "no space left" in caplog.text
    states.close()
    assert has(KeptStates(folder), "a")


def test_other_files_in_the_folder_are_left_alone(folder):
    folder.mkdir()
    (folder / "notes.txt").write_text("n")
    receipt(KeptStates(folder), 9)
    assert files(folder) == "n"


def test_a_folder_that_cannot_be_read_is_an_error_of_the_setup(folder, monkeypatch):
    def refuse(_path):
        raise OSError(errno.EACCES, "Permission denied")

    folder.mkdir()
    monkeypatch.setattr(type(folder), "iterdir", refuse)
    with pytest.raises(RunDirectoryError, match="Permission denied"):
        KeptStates(folder)


def test_states_move_to_the_disk_when_they_take_a_quarter_of_the_memory(states, folder, room):
    room(2)
    keep(states, 1, "a", "b")
    keep(states, 1, "a", "b")
    assert files(folder) == ""
    keep(states, 2, "c")
    assert (kept(states, "abc"), files(folder)) == ("abc", "abc")


@pytest.mark.parametrize(("count", "orders"), [(1, 4), (6, 6), (1000, 128)])
def test_without_receipts_it_keeps_as_many_orders_as_it_has_room_for(states, folder, room, count, orders):
    room(count)
    keep(states, 1, "other", sender="other")
    for number in range(130):
        keep(states, number, str(number))
    assert [number for number in range(130) if has(states, str(number))] == list(range(130 - orders, 130))
    assert has(states, "other")
    assert len(list(folder.glob("*"))) <= orders + 1


def test_the_limit_holds_across_a_restart_and_drops_the_oldest(states, folder, room):
    room(1)
    for number, name in enumerate("dcba"):
        keep(states, number, name)
    for path in folder.iterdir():
        os.utime(path, (0, int(path.name.split(".")[2])))
    again = KeptStates(folder)
    keep(again, 4, "e")
    assert (kept(again, "abcde"), files(folder)) == ("abce", "abc")


def test_four_runs_of_a_validator_can_have_an_open_check(states, folder):
    for name, run in zip("abcdef", "123445", strict=True):
        keep(states, 1, name, run=run * 64)
        receipt(states, 1, opens=name, run=run * 64)
        if name == "e":
            assert files(folder) == "abce"
    assert files(folder) == "bcef"


@pytest.mark.slow
@given(draws=st.lists(st.none() | st.sampled_from("xy"), max_size=20), delay=st.integers(0, 12))
def test_however_late_the_receipts_are_the_last_drawn_state_is_there(draws, delay):
    states = KeptStates()
    opened = None
    for number in range(len(draws) + delay):
        keep(states, number, f"{number}x", f"{number}y")
        if (settled := number - delay) >= 0:
            drawn = draws[settled] and f"{settled}{draws[settled]}"
            receipt(states, settled, opens=drawn)
            opened = drawn or opened
            past = [f"{each}{step}" for each in range(settled + 1) for step in "xy"]
            assert kept(states, past) == (opened or "")
