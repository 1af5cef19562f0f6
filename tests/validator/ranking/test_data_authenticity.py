"""Audits: an honest gradient holds the noise of its own text; one made without that text earns nothing in the end."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import msgspec
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.compat.places.audits import (
    FULL,
    HIGHEST,
    LEAST,
    LOWEST,
    Shared,
    audit_result,
    authenticity,
    update_audits,
)
from fedgpt2.compat.places.outcomes import MinerOutcome
from fedgpt2.compat.places.standing import Average, Rating, Standing
from fedgpt2.config import Ranking
from fedgpt2.protocol.round_record import Audit, RoundRecord, decode_record, encode_record
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import Verdict
from fedgpt2.validator.ranking.table import Table, advance, ranks
from tests.validator.ranking.worlds import AGGREGATE, by_hotkey, fold, round_of, rule, with_evidence

D, HONEST = 400, 8
SEEDS = st.integers(0, 10_000)
OWN = MinerOutcome(Verdict.OWN)


def audit(hotkey: str, trace: float) -> Audit:
    return Audit(hotkey=Hotkey(hotkey), windows=(0,), trace=trace)


def traces(
    xs: Mapping[str, np.ndarray], texts: Mapping[str, np.ndarray], tokens: Sequence[int] = ()
) -> dict[str, float]:
    """The result of an audit of each miner: `texts` are the gradients that audits compute on the assigned text."""
    rows, aggregate = np.array(list(xs.values())), np.mean(list(xs.values()), axis=0)
    norms, sizes = np.linalg.norm(rows, axis=1), np.array(tokens or [1] * len(xs), dtype=float)
    shared = Shared(norms, rows @ aggregate, float(aggregate @ aggregate), sizes)
    return {
        name: shared.trace(i, float(texts[name] @ x), float(texts[name] @ aggregate))
        for i, (name, x) in enumerate(xs.items())
    }


def audited(shown: dict[str, list[float]]) -> dict[str, Standing]:
    """Miners whose audits showed this."""
    known = {Hotkey(name): Standing() for name in shown}
    for name, values in shown.items():
        for value in values:
            known |= update_audits(known, {Hotkey(name): OWN}, [audit(name, value)])
    return known


def test_a_low_median_is_replaced_by_a_half() -> None:
    known = {Hotkey(name): Standing(audits=Average(0.3, 1.0)) for name in "abc"}
    wanted = ((8 * 0.3 + 0.5) / 9 / 0.5 - LEAST) / (FULL - LEAST)
    assert authenticity(known) == {name: pytest.approx(wanted) for name in "abc"}


@pytest.mark.slow
@given(SEEDS, st.integers(4, 12), st.floats(0.0, 3.0))
def test_an_audit_shows_about_1_for_honest_work_and_0_for_the_work_of_others(seed: int, n: int, true: float) -> None:
    """However much the gradients have in common."""
    draw = np.random.default_rng(seed)
    common = true * draw.normal(size=4000)
    texts = {f"h{i}": common + draw.normal(size=4000) for i in range(n)}
    assert all(abs(trace - 1.0) < 0.3 for trace in traces(texts, texts).values())
    others = list(texts.values())
    shifted = dict(zip(texts, [*others[1:], others[0]], strict=True))
    assert all(abs(trace) < 0.5 for trace in traces(texts, shifted).values())


@pytest.mark.slow
@given(SEEDS, st.floats(0.1, 10.0))
def test_a_larger_batch_passes_too_and_the_length_of_a_gradient_makes_no_difference(seed: int, scale: float) -> None:
    draw = np.random.default_rng(seed)
    common, sizes = draw.normal(size=4000), [1, 1, 1, 1, 9]
    texts = {f"h{i}": common + draw.normal(size=4000) / size**0.5 for i, size in enumerate(sizes)}
    assert traces(texts, texts, sizes)["h4"] > 0.6
    rows = np.array(list(texts.values()))
    norms, aggregate = np.linalg.norm(rows, axis=1), rows.mean(axis=0)
    found = [
        Shared(norms * lengths, (rows * lengths[:, None]) @ aggregate, aggregate @ aggregate, np.ones(5)).trace(
            4, float(texts["h4"] @ rows[4] * lengths[4]), float(texts["h4"] @ aggregate)
        )
        for lengths in (np.ones(5), np.array([1, 1, 1, 1, scale]))
    ]
    assert found[0] == pytest.approx(found[1], rel=0.2)


def test_equal_contributions_cannot_be_audited() -> None:
    x = np.ones(8)
    assert not any(map(math.isfinite, traces({"a": x, "b": x, "c": 2.0 * x}, dict.fromkeys("abc", x)).values()))


def world(rounds: int, seed: int, attack: str, sample: int = 3) -> list[RoundRecord]:
    """Honest miners and three that know all honest gradients of the round, and send what their own text has no part in.

    mean: of the honest gradients, better than any of them; noisy: one honest gradient and noise enough for a vote.
    """
    draw = np.random.default_rng(seed)
    last, made = draw.normal(size=D), []
    for number in range(1, rounds + 1):
        true = draw.normal(size=D)
        g = true + draw.normal(size=D)  # it has noise of its own
        texts = {f"h{i}": true + 2.0 * draw.normal(size=D) for i in range(HONEST)}
        texts |= {f"mallory{i}": true + 2.0 * draw.normal(size=D) for i in range(3)}
        honest = [texts[f"h{i}"] for i in range(HONEST)]
        model = np.mean(honest, axis=0) if attack == "mean" else honest[0]
        xs = {name: text for name, text in texts.items() if name[0] == "h"}
        xs |= {f"mallory{i}": model + 0.25 * np.linalg.norm(model) * draw.normal(size=D) / D**0.5 for i in range(3)}
        asked = draw.choice(sorted(xs), sample, replace=False).tolist() if sample else []
        found = traces(xs, texts)
        record = round_of(number, xs, g, [(AGGREGATE, last)])
        made.append(with_evidence(record, audits=tuple(audit(name, found[name]) for name in asked)))
        last = np.mean(list(xs.values()), axis=0)
    return made


def hostile_places(rounds: list[RoundRecord]) -> list[int]:
    return [line.rank for line in ranks(fold(rounds, rule()).table) if line.hotkey.startswith("mallory")]


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["mean", "noisy"])
def test_a_gradient_made_without_the_assigned_text_ends_below_every_honest_miner(attack: str) -> None:
    for seed in range(3):
        assert min(hostile_places(world(30, seed, attack))) == HONEST + 1


def test_without_audits_a_mean_of_the_others_would_be_the_best() -> None:
    assert hostile_places(world(30, 0, "mean", sample=0)) == [1, 2, 3]


def test_a_rating_earned_before_failed_audits_is_not_paid() -> None:
    """Good work for 30 rounds, then a mean of the others: the rating is still the old one, the score is not."""
    draw = np.random.default_rng(5)
    known = audited({name: [0.0 if name == "mallory" else 1.0] * 60 for name in ("a", "b", "c", "mallory")})
    standings = {name: replace(standing, rating=Rating(40.0, 1.0)) for name, standing in known.items()}
    table = Table(1, {"contribution": standings}, Ranking(rule="contribution"))
    after, made = advance(table, round_of(2, {name: draw.normal(size=D) for name in known}, draw.normal(size=D)))
    lines = {line.hotkey: line for line in ranks(after)}
    assert by_hotkey(made)["mallory"].ranking.trusted == lines["mallory"].trusted < 0.05
    assert lines["mallory"].rank == 4
    assert lines["mallory"].rating > 38.0
    assert lines["mallory"].score < 0.05 * lines["a"].score


@given(SEEDS)
@pytest.mark.slow(ci=False)
def test_honest_miners_lose_next_to_nothing_by_audits(seed: int) -> None:
    found = authenticity(fold(world(12, seed, "mean"), rule()).table.accounts)
    assert np.mean([part for name, part in found.items() if name[0] == "h"]) > 0.9


def test_few_audits_are_shrunk_towards_the_median_and_without_audits_a_miner_is_trusted() -> None:
    honest = {f"h{i}": [0.8] * 60 for i in range(5)}
    found = authenticity(audited(honest | {"once": [0.0], "always": [0.0] * 60, "new": []}))
    assert {found[Hotkey(name)] for name in (*honest, "new")} == {1.0}
    assert found[Hotkey("once")] == pytest.approx((0.5 - LEAST) / (FULL - LEAST), abs=1e-3)
    assert found[Hotkey("always")] == 0.0
    assert authenticity({}) == {}


def test_one_lucky_audit_does_not_outweigh_many_failed_ones() -> None:
    """A hostile miner's text may happen to be like the others': once in a while its audit says anything."""
    honest = {f"h{i}": [1.0] * 8 for i in range(4)}
    found = audited(honest | {"mallory": [*[0.0] * 7, 40.0]})
    assert authenticity(found)[Hotkey("mallory")] < 0.3
    assert audited(honest | {"first": [40.0]})[Hotkey("first")].audits.value(0.0) == HIGHEST


def test_one_bad_audit_does_not_cost_an_honest_miner_its_credit() -> None:
    honest = {f"h{i}": [1.0] * 8 for i in range(4)}
    assert audited(honest | {"first": [-40.0]})[Hotkey("first")].audits.value(0.0) == LOWEST
    unlucky = [authenticity(audited(honest | {"it": [*[1.0] * good, -40.0]}))[Hotkey("it")] for good in range(5)]
    assert unlucky == sorted(unlucky)
    assert unlucky[0] < 0.1
    assert unlucky[2] > 0.4
    assert unlucky[4] > 0.75
    assert authenticity(audited(honest | {"it": [1.0, 1.0, -40.0, 1.0]}))[Hotkey("it")] > 0.7


def test_one_batch_of_two_texts_does_not_do_for_two_names() -> None:
    honest = {f"h{i}": [1.0] * 8 for i in range(6)}
    found = authenticity(audited(honest | {"one": [0.5] * 8, "other": [0.5] * 8}))
    assert found[Hotkey("h0")] == 1.0
    assert (
        found[Hotkey("one")] == found[Hotkey("other")] < 0.5**0.5
    )  # pay grows with its square: both earn less than one


def test_a_quarter_of_the_miners_does_not_set_what_an_audit_shows() -> None:
    """Two send a fifth of their own text; six others, with new names all the time, show nothing."""
    shown = {f"h{i}": [1.0] * 6 for i in range(24)} | {f"burner{i}": [0.0] for i in range(6)}
    found = authenticity(audited(shown | {"earner0": [0.2] * 20, "earner1": [0.2] * 20}))
    assert found[Hotkey("earner0")] == found[Hotkey("earner1")] < 0.05
    assert found[Hotkey("h0")] == 1.0


@pytest.mark.slow
@given(SEEDS)
def test_hotkeys_make_no_difference(seed: int) -> None:
    """Every bit of it: however a hotkey was ground."""
    draw = np.random.default_rng(seed)
    values = draw.normal(0.6, 0.5, (20, 6)).tolist()
    names = [f"m{i:02d}" for i in range(20)]
    found = []
    for named in (names, draw.permutation(names).tolist()):
        parts = authenticity(audited(dict(zip(named, values, strict=True))))
        found.append([parts[name] for name in named])
    assert found[0] == found[1]


def test_a_distrusted_miner_does_not_keep_the_credit_of_a_cluster() -> None:
    """A faster machine computes the text of h0 in place of its own: until audits tell, the credit is its own."""
    draw, rounds = np.random.default_rng(4), []
    for number in range(1, 25):
        true = draw.normal(size=D)
        texts = {name: true + 2.0 * draw.normal(size=D) for name in ("h0", "h1", "h2", "h3", "mallory")}
        xs = texts | {"mallory": texts["h0"] * 1.001}
        clusters = {"h0": 0, "mallory": 0, "h1": 1, "h2": 2, "h3": 3}
        made = round_of(number, xs, true, clusters=clusters, committed={"mallory": 0.5})
        rounds.append(
            with_evidence(made, audits=tuple(audit(name, trace) for name, trace in traces(xs, texts).items()))
        )
    entries = [made for _, made in fold(rounds, rule()).entries]
    assert entries[0]["mallory"].verdict == Verdict.OWN
    assert entries[0]["h0"].verdict == Verdict.COPY
    assert entries[-1]["h0"].verdict == Verdict.OWN
    assert (entries[-1]["mallory"].verdict, entries[-1]["mallory"].ranking.keeper) == (Verdict.COPY, "h0")


@given(st.floats(allow_nan=False, allow_infinity=False))
def test_no_audit_counts_more_than_the_bounds(trace: float) -> None:
    assert LOWEST <= (audit_result(OWN, audit("a", trace)) or 0.0) <= HIGHEST


def test_a_failure_has_no_result_and_a_replay_counts_as_0() -> None:
    tried = audit("a", 1.0)
    assert audit_result(OWN, tried) == audit_result(MinerOutcome(Verdict.COPY), tried) == 1.0
    assert audit_result(MinerOutcome(Verdict.FAULT), tried) is None
    assert audit_result(MinerOutcome(Verdict.REPLAY), tried) == 0.0


def test_audits_are_evidence_and_read_back_to_the_bit() -> None:
    (record,) = world(1, 0, "mean")
    audits = record.evidence.audits
    assert len(audits) == 3
    assert decode_record(encode_record(record)) == record
    stray = msgspec.structs.replace(audits[0], hotkey=Hotkey("nobody"))
    with pytest.raises(ValueError, match="not admitted"):
        with_evidence(record, audits=(stray,))
    with pytest.raises(ValueError, match="twice"):
        with_evidence(record, audits=(*audits, audits[0]))
