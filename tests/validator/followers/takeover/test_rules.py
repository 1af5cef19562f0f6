"""Which validator may claim a vacant term."""

from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.protocol.following import Mandate, Progress, Standing
from fedgpt2.validator.followers.takeover.election import View, why_wait


def standing(name, progress, term=1, candidate=True):
    flags = {"leading": False, "hears_leader": False, "candidate": candidate, "followers_port": 1}
    mandate = Mandate(term, "a" if term else None)
    return Standing(sender=name, challenge="0" * 64, mandate=mandate, progress=Progress(*progress), **flags)


def may(own, *peers, left=None, overdue=False):
    view = View(own, "abc", {peer.sender: peer for peer in peers}, left and Progress(*left), overdue)
    return why_wait(view) is None


def test_a_follower_takes_over_at_once_only_if_it_was_in_step():
    assert may(standing("b", (1, 9)), left=(1, 9))
    assert may(standing("b", (1, 8)), left=(1, 9))
    assert not may(standing("b", (1, 7)), left=(1, 9))
    assert not may(standing("b", (1, 12)), left=(2, 9))  # its rounds are of a history that was replaced
    assert not may(standing("b", (1, 9)))
    assert may(standing("b", (1, 7)), left=(1, 9), overdue=True)


def test_one_that_cannot_take_over_keeps_nobody_back():
    assert not may(standing("b", (1, 8)), standing("c", (1, 9)), left=(1, 9))
    assert may(standing("b", (1, 8)), standing("c", (1, 9), candidate=False), left=(1, 9))


def test_a_validator_without_rounds_begins_a_run_only_if_all_others_have_none():
    empty = [standing(name, (0, 0)) for name in "abc"]
    assert may(*empty)
    assert not may(*empty[:2], overdue=True)
    assert not may(*empty[::-1])
    assert not may(*empty[:2], standing("c", (1, 1), candidate=False), overdue=True)


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(1, 4)), min_size=3, max_size=3), st.integers(0, 3))
def test_only_those_with_the_most_rounds_claim_and_at_least_one_does(progress, term):
    standings = [standing(name, each, term) for name, each in zip("abc", progress, strict=True)]
    claiming = [own for own in standings if may(own, *(each for each in standings if each != own), overdue=True)]
    assert {own.progress for own in claiming} == {Progress(*max(progress))}
    assert term or len(claiming) == 1
