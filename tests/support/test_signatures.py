"""The suite notices a tensor that does not fit its annotation."""

import pytest
import torch
from jaxtyping import TypeCheckError

from fedgpt2.model.output_head import log_likelihood


@pytest.mark.parametrize("targets", [torch.zeros(3, dtype=torch.long), torch.zeros(2), [0, 0]])
def test_a_wrong_call_is_refused_after_a_right_one_and_when_it_is_repeated(targets):
    logits = torch.zeros(2, 5)
    log_likelihood(logits, torch.zeros(2, dtype=torch.long), gradient=False)
    for _ in range(2):
        with pytest.raises(TypeCheckError):
            log_likelihood(logits, targets, gradient=False)
