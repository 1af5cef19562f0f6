"""How far a round trusts each miner, by what the audits before it have found."""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from fedgpt2.config import Ranking, ValidatorConfig
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.audit.budget import is_unaudited
from fedgpt2.validator.audit.friend_checks import trusts_friends
from fedgpt2.validator.ranking.registry import rule_named
from fedgpt2.validator.ranking.table import Table, pays_by_period, trust_in
from fedgpt2.validator.ranking.verified.credit import period_by_rounds
from fedgpt2.validator.round_state import Aggregated

_FULL_TRUST = Trust(proven=True, history=1.0, is_host=True)


def trust_of(
    config: ValidatorConfig, table: Table, miners: Collection[ConnectedMiner]
) -> Mapping[Hotkey, Trust] | None:
    """Return what audits have shown of the `miners`; None if the run's aggregation does not follow verified work."""
    if not (rule_named(config.ranking.rule).weighs(config.ranking) and rule_of(config.aggregation.rule).follows_trust):
        return None
    trust = trust_in(table.under(config.ranking), [miner.hotkey for miner in miners])
    hosts = {miner.hotkey: _FULL_TRUST for miner in miners if is_unaudited(config, miner)}
    if hosts and trusts_friends(config):
        trust |= {miner.hotkey: replace(trust[miner.hotkey], invited=True) for miner in miners if miner.writes_log}
    return trust | hosts


def table_before(settings: Ranking, table: Table, aggregated: Aggregated) -> Table:
    """Return the ranking table by which the checks of a round are drawn: the last `table`, after the payouts since."""
    table = table.under(settings)
    if not pays_by_period(settings):
        return table
    return table.at(aggregated.period or period_by_rounds(aggregated.position.round, settings.period))
