"""No error's text leaves a miner, unless its owner asks for that."""

import pytest

from fedgpt2.errors import BaseUnavailableError, CorpusError, PeerError, Reason, WrongBaseError
from fedgpt2.protocol.public_detail import PublicDetail, public_detail

TEXT = "/home/ada/diary.txt"


@pytest.mark.parametrize(
    ("error", "sentence"),
    [
        (PeerError(Reason.DATA_UNAVAILABLE, TEXT), PublicDetail.UNUSABLE_DATA),
        (PeerError(Reason.COMPUTE_FAILED, TEXT, public=PublicDetail.OUT_OF_MEMORY), PublicDetail.OUT_OF_MEMORY),
        (PeerError(Reason.COMPUTE_FAILED, TEXT, public=TEXT), PublicDetail.COMPUTE_FAILED),
        (BaseUnavailableError(TEXT), PublicDetail.BASE_UNAVAILABLE),
        (WrongBaseError(TEXT), PublicDetail.WRONG_BASE),
        (CorpusError(TEXT), PublicDetail.UNSPECIFIED),
    ],
)
def test_an_error_becomes_a_fixed_sentence_unless_it_is_wanted_in_full(error, sentence):
    assert public_detail(error) == sentence
    assert public_detail(error, in_full=True) == TEXT
