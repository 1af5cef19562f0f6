"""The default aggregation: two screens, then the mean weighted by verified work.

What hostile miners could do with admitted contributions, and what stops them:

    add the gradient of a phrase (a backdoor)     rows of absent tokens show it (`backdoor_in_gradients`)
    add it to a fragment of local steps           it is less even than real steps (`backdoor_in_fragments`)
    add the same small bias in every round        miners whose running mean deviates are left out (`history`)
    send values that are not from their text      no weight from the round after an audit (`verified_mean`)
    prove the work, and then oppose the others    no weight in that round (`verified_mean`)
    send any values                               clipping and a filter (the same); without audits, a robust rule
    send one gradient under many hotkeys          near-identical gradients together count as one (`clusters`)
"""

from dataclasses import dataclass, replace

from jaxtyping import Float32
from torch import Tensor

from fedgpt2.validator.aggregation.backdoor_in_fragments import uneven, unevenness
from fedgpt2.validator.aggregation.backdoor_in_gradients import excesses, foreign
from fedgpt2.validator.aggregation.history import History, deviating, quarantined, updated
from fedgpt2.validator.aggregation.interface import SMALLEST, Admitted, Aggregate, Dropped, Terms
from fedgpt2.validator.aggregation.pipeline import Pipeline
from fedgpt2.validator.aggregation.verified_mean import verified_mean


@dataclass(frozen=True)
class VerifiedPipeline(Pipeline):
    """Leaves out at most f suspects, and weighs the other contributions by their verified tokens.

    `stages` and `rule` combine the contributions if there are no audits, or if these say too little. With fewer than
    SMALLEST miners nobody is screened, and `few` takes their place; the records then state `few_name` as the rule.
    """

    few_name: str
    few: Pipeline

    @property
    def follows_trust(self) -> bool:
        """See `Rule`."""
        return True

    def terms(self, name: str, miners: int, refused: int, absent: int) -> Terms:
        """See `Rule`."""
        return Terms(self.few_name, 0) if miners < SMALLEST else super().terms(name, miners, refused, absent)

    def aggregate(
        self, by: Terms, admitted: Admitted, history: History, out: Float32[Tensor, " d"]
    ) -> tuple[Aggregate, History]:
        """See `Rule`."""
        rows, norms, tokens, trust = admitted.rows, admitted.norms, admitted.tokens, admitted.trust
        is_few = by.rule == self.few_name
        suspects: dict[int, Dropped] = {}
        if not is_few:
            hotkeys = admitted.hotkeys
            fragment = admitted.fragment
            history = updated(history, hotkeys, rows, norms, admitted.key, centred=bool(trust), fragment=fragment)
            verified = [each.share if each.invited else each.history for each in trust]
            biased = deviating(history, hotkeys, by.f, verified, fragment=fragment)
            teaching = _teaching_other_text(admitted, by.f)
            if fragment:  # a phrase shows in some fragments only, but the others would teach it too
                teaching, history = quarantined(history, hotkeys, teaching)
            found = [*dict.fromkeys((*teaching, *biased))][: by.f]
            suspects = {i: Dropped.OTHER_TEXT if i in teaching else Dropped.BIASED for i in found}
        formed = None
        if trust:
            formed = verified_mean(
                rows, norms, by.f, out, tokens=tokens, trust=trust, left_out=suspects, masked=admitted.masked
            )
        fallback = self.few if is_few else self
        formed = formed or fallback(rows, norms, by.f, out, admitted.seed, tokens, suspects)
        return replace(formed, dropped={**suspects, **formed.dropped}), history


def _teaching_other_text(admitted: Admitted, f: int) -> list[int]:
    """Return the indices of at most `f` contributions that show other text than the assigned one."""
    if not f:
        return []
    if admitted.fragment and admitted.spec:
        scores = unevenness(admitted.rows, admitted.tokens, f, admitted.fragment, admitted.spec, muon=admitted.muon)
        return [*uneven(scores)]
    read = admitted.heads() if admitted.trust else {}  # a run without audits does not read the assigned text
    if not read:
        return []
    heads, texts = zip(*read.values(), strict=True)
    indices = [*read]
    return [indices[i] for i in foreign(excesses(heads, texts), f)]
