"""One record or person changes a sealed set by at most one unit, or a file is refused at home."""

import pytest

from fedgpt2.data.sites.own_records import read_records
from fedgpt2.errors import CorpusError, UsageError
from tests.data.sites.drawn_files import FORMS, draw

PAIRS = 40  # of each form


def sealed_or_refusal(config):
    try:
        return read_records(config).sealed()
    except (CorpusError, UsageError) as refusal:
        return str(refusal)


def changed_units(larger, smaller):
    """Return the keys of the units that are missing from one of two sets, or differ in their records or side."""
    one, other = ({unit.key: unit for unit in each.units} for each in (larger, smaller))
    return {key for key in one.keys() | other.keys() if one.get(key) != other.get(key)}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("block", [0, *(pytest.param(block, marks=pytest.mark.slow) for block in range(1, 6))])
def test_a_unit_changes_no_other(tmp_path, form, block):
    accepted = changed = 0
    for number in range(block * PAIRS, (block + 1) * PAIRS):
        seed = number * len(FORMS) + FORMS.index(form)
        larger, smaller = found = [*map(sealed_or_refusal, draw(seed, tmp_path / str(seed)))]
        if refusals := [each for each in found if isinstance(each, str)]:
            assert "\n" not in refusals[0], seed
            continue
        keys = changed_units(larger, smaller)
        assert len(keys) <= 1, seed
        assert keys <= {unit.key for unit in larger.units}, seed
        assert larger.noun == smaller.noun or not smaller.units, seed
        accepted += 1
        changed += len(keys)
    assert accepted > PAIRS / 2
    assert changed >= 0.7 * accepted
