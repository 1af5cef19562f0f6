"""A ranking rule with a measurement of its own: a point for each contribution that lowers the loss.

    fedgpt2 simulate --model.preset tiny --miners 4 --byzantine 1 --attack sign_flip --rounds 3 \\
        --ranking.rule examples.ranking_rule:Downhill

A `Meter` measures each round with the validator's tensors, and stores the result in the round's record. A `RankingRule`
turns the records into pay. It may use nothing else, so that `fedgpt2 ranking --replay` gets the same results.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.protocol.round_record import Evidence, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.aggregation.gram import inner
from fedgpt2.validator.audit.measuring import MeasuredRound, Meter
from fedgpt2.validator.audit.sequences import assigned_texts
from fedgpt2.validator.ranking.rank import Rank, lines_by_score
from fedgpt2.validator.ranking.rule import RankingRule


class Slopes(Meter):
    """Measures the inner product of each contribution with the gradient on its miner's first sequence."""

    needs_weights = True  # those that the miners had

    def measure(self, measured: MeasuredRound) -> Evidence:
        slopes = {}
        for each in measured.gradients:
            sequences = assigned_texts(measured.corpus, [each.issued.order])[each.hotkey]
            own = measured.gradient(sequences[:1])
            slopes[each.hotkey] = float(inner([own, each.values], 1)[0, 1])
        return msgspec.structs.replace(super().measure(measured), effects=slopes)


@dataclass(frozen=True)
class Points:
    """All that the rule remembers of a miner."""

    count: int = 0


Accounts = Mapping[Hotkey, Points]


class Downhill(RankingRule[Points]):
    """Pays in proportion to the points."""

    account = Points
    meter = f"{__name__}:Slopes"

    def advance(self, accounts: Accounts, record: RoundRecord) -> tuple[Accounts, RoundRecord]:
        after = dict(accounts)
        for miner in record.miners:
            won = record.evidence.effects.get(miner.hotkey, 0.0) > 0
            after[miner.hotkey] = Points(accounts.get(miner.hotkey, Points()).count + won)
        return after, self.with_lines(record, self.lines(after, record.evidence.rule, record.round))

    def lines(self, accounts: Accounts, settings: Ranking, number: int) -> list[Rank]:
        lines = lines_by_score({hotkey: accounts[hotkey].count for hotkey in sorted(accounts)})
        return [line if line.weight else replace(line, unpaid="always uphill") for line in lines]

    def sentence(self, line: Rank) -> str:
        return f"{line.score:.0f} times downhill"
