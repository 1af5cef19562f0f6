"""What a validator asks of a site, and which answers it believes."""

import math

import msgspec
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.errors import MinerFault, PeerError, ProtocolError
from fedgpt2.protocol.messages import MANIFEST_CODEC, decode, encode
from fedgpt2.protocol.sites import (
    DOCUMENT_BYTES,
    MOST_HELD_OUT,
    Lengths,
    Losses,
    Schedule,
    SiteRequest,
    Size,
    Terms,
    check_targets,
    site_request,
)
from tests.protocol.test_deal import HEX, order
from tests.protocol.test_news import info

SIZE = Size(fingerprint=HEX, sequences=10, targets=50, answers=20, held_out=2, conversations=True)
LOSSES = Losses(sums=(6.0, 1.0), targets=(3, 1))
LENGTHS = Lengths(needed=64, longest=1024)
LARGEST = 2**53 - 1


def question(**ext):
    return replace(order(**ext), answer_codecs=(MANIFEST_CODEC,))


def changed(document, **fields):
    return msgspec.json.encode(msgspec.to_builtins(document) | fields)


@pytest.mark.parametrize("value", [True, False, 1, "true", None])
def test_only_true_announces_a_site(value):
    assert info({"site": value}).is_site is (value is True)


def test_an_order_of_another_run_asks_nothing_of_a_site():
    assert site_request(order()) is None
    assert site_request(replace(order(), ext=UNSET)) is None


def test_an_order_asks_for_a_gradient_or_a_document():
    assert site_request(order(site={"ask": "gradient", "fingerprint": HEX})) == SiteRequest("gradient", HEX)
    assert site_request(question(site={"ask": "lengths"})) == SiteRequest("lengths")
    assert site_request(question(site={"ask": "size", "later": 1})) == SiteRequest("size")
    losses = {"ask": "losses", "fingerprint": HEX, "sequences": MOST_HELD_OUT}
    assert site_request(question(site=losses)) == SiteRequest("losses", HEX, MOST_HELD_OUT)


@pytest.mark.parametrize(
    "entry",
    [
        "size",
        {},
        {"ask": "text"},
        {"ask": "size", "fingerprint": 7},
        {"ask": "losses", "sequences": -1},
        {"ask": "losses", "sequences": MOST_HELD_OUT + 1},
    ],
)
def test_a_malformed_request_is_refused(entry):
    with pytest.raises(ProtocolError, match=r"ext\.site"):
        site_request(question(site=entry))


@pytest.mark.parametrize("wrong", [question(), question(site={"ask": "gradient"}), order(site={"ask": "size"})])
def test_all_questions_and_nothing_else_are_answered_in_json(wrong):
    with pytest.raises(ProtocolError, match="JSON"):
        site_request(wrong)


@pytest.mark.parametrize("document", [SIZE, LOSSES, LENGTHS])
def test_a_document_is_read_as_written_and_has_no_room_for_anything_else(document):
    assert decode(encode(document), type(document)) == document
    with pytest.raises(PeerError, match="file_name"):
        decode(changed(document, file_name="customers.csv"), type(document))


def test_the_longest_documents_fit_their_limit():
    size = replace(SIZE, sequences=LARGEST, targets=LARGEST, answers=LARGEST, held_out=MOST_HELD_OUT)
    losses = Losses(sums=(math.pi * 1e-300,) * 16, targets=(LARGEST,) * 16)
    for document in (size, losses):
        assert decode(encode(document), type(document)) == document
        assert len(encode(document)) <= DOCUMENT_BYTES


@pytest.mark.parametrize(
    ("document", "fields"),
    [
        (LENGTHS, {"needed": 0}),
        (LENGTHS, {"longest": 1.5}),
        (SIZE, {"sequences": 0}),
        (SIZE, {"targets": LARGEST + 1}),
        (SIZE, {"held_out": -1}),
        (SIZE, {"held_out": MOST_HELD_OUT + 1}),
        (SIZE, {"fingerprint": "customers.csv"}),
        (LOSSES, {"sums": [], "targets": []}),
        (LOSSES, {"sums": [1.0] * 17, "targets": [1] * 17}),
        (LOSSES, {"sums": [1.0]}),
        (LOSSES, {"sums": [1.0, -1.0]}),
        (LOSSES, {"sums": [1.0, 1e31]}),
        (LOSSES, {"sums": [1.0, math.nan]}),
        (LOSSES, {"targets": [1, 0]}),
    ],
)
def test_a_document_with_numbers_that_no_data_has_is_refused(document, fields):
    with pytest.raises(PeerError):
        decode(changed(document, **fields), type(document))


@pytest.mark.parametrize(("answers", "targets"), [(10, 10), (20, 50), (10, 80), (80, 80)])
def test_a_possible_size_is_believed(answers, targets):
    assert replace(SIZE, answers=answers, targets=targets).check(seq_len=8) is None


@pytest.mark.parametrize(("answers", "targets"), [(9, 50), (51, 50), (20, 81)])
def test_an_impossible_size_is_the_site_s_fault(answers, targets):
    with pytest.raises(MinerFault, match="impossible"):
        replace(SIZE, answers=answers, targets=targets).check(seq_len=8)


def test_each_sequence_has_a_target_and_at_most_one_for_each_token():
    check_targets(3, sequences=3, seq_len=8)
    check_targets(24, sequences=3, seq_len=8)
    for targets in (2, 25):
        with pytest.raises(MinerFault, match="impossible"):
            check_targets(targets, sequences=3, seq_len=8)


def test_the_mean_loss_weighs_each_target_alike():
    assert LOSSES.mean == 7 / 4


SCHEDULE = Schedule(steps_per_epoch=2, fresh=(1.0,) * 6, tied=(0.5,) * 6, batch=10.0)


def test_a_protected_order_states_its_terms_and_its_schedule():
    entry = {"ask": "gradient", "terms": {"epsilon": 8, "epochs": 9}, "schedule": msgspec.to_builtins(SCHEDULE)}
    request = site_request(order(site=entry))
    assert (request.terms.epsilon, request.schedule.steps, request.schedule.epochs) == (8, 6, 3)


@pytest.mark.parametrize(
    "change",
    [{"steps_per_epoch": 4}, {"fresh": [1, 0, 1, 1, 1, 1]}, {"tied": [0.5]}, {"tied": [-1] * 6}, {"batch": 0}],
)
def test_a_schedule_without_whole_epochs_or_without_noise_in_a_step_is_refused(change):
    with pytest.raises(ProtocolError):
        site_request(order(site={"ask": "gradient", "schedule": msgspec.to_builtins(SCHEDULE) | change}))


def test_a_listed_answer_is_found_in_any_case_and_has_single_spaces():
    terms = Terms(answers=("Top  Up\t",))
    assert terms.spellings == {Terms.folded(" top up"): "Top Up"}


def test_a_size_that_names_no_unit_counts_records():
    assert (SIZE.unit, replace(SIZE, persons=True).unit) == ("record", "person")


MEMBERS = [["a", "Ada"], ["b", "Bob"], ["c", ""]]


def test_terms_say_on_how_many_sites_the_noise_rests():
    assert Terms(epsilon=8.0, members=(("b", ""), ("a", ""))).honest == 1
    entry = {"ask": "confirmation", "terms": {"epsilon": 8, "members": MEMBERS, "hostile": 1}}
    assert site_request(question(site=entry)).terms.honest == 2


@pytest.mark.parametrize(
    "change",
    [
        {"epsilon": None},
        {"hostile": 2},
        {"hostile": -1},
        {"members": [*MEMBERS, ["c", "again"]]},
        {"members": MEMBERS[::-1]},
        {"members": [[f"{number:03}", ""] for number in range(257)]},
    ],
)
def test_shared_noise_needs_two_honest_members_of_which_none_is_listed_twice(change):
    with pytest.raises(ProtocolError):
        site_request(question(site={"ask": "size", "terms": {"epsilon": 8, "members": MEMBERS, "hostile": 1} | change}))


def test_a_grid_that_is_coarse_beside_the_noise_is_refused():
    with pytest.raises(ProtocolError, match="levels"):
        site_request(order(site={"ask": "gradient", "schedule": msgspec.to_builtins(SCHEDULE) | {"levels": 3}}))
