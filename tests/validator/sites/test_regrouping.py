"""A site whose data changes goes on validating, unless another version has read its former data."""

import pytest
from msgspec.structs import replace

from fedgpt2.protocol.sites import Size
from fedgpt2.validator.sites.gathering import Trained, regrouped
from fedgpt2.validator.sites.validation_loss import held_out_counts


def size(mark):
    return Size(fingerprint=mark * 64, sequences=90, targets=900, answers=90, held_out=10, conversations=True)


def after(group, **marks):
    trained = Trained(5, 1000, group) if group else Trained(0, 0, None)
    return regrouped(trained, {site: size(mark) for site, mark in marks.items()}, 16, 1, {})


@pytest.mark.parametrize(("is_upgraded", "validating"), [(False, {"north", "south"}), (True, {"south"})])
def test_changed_data_is_validated_on_only_if_it_was_read_alike(is_upgraded, validating):
    group = after(None, north="a", south="b")
    if is_upgraded:  # as an earlier release has stored them
        group = replace(group, sites=tuple(replace(site, reader="") for site in group.sites))
    assert set(held_out_counts(after(group, north="a", south="b"), 16)) == {"north", "south"}

    for mark in "cd":
        group = after(group, north=mark, south="b")
        assert set(held_out_counts(group, 16)) == validating
