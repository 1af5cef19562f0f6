"""An order names its tokeniser by digest and length."""

import pytest

from fedgpt2.errors import ProtocolError
from tests.network.link.orders import issue


def test_any_other_form_is_refused():
    assert issue(ext={"tokenizer": ["ab" * 32, 9]}).order.tokenizer.length == 9
    with pytest.raises(ProtocolError, match="tokenizer"):
        _ = issue(ext={"tokenizer": "gpt2"}).order.tokenizer
