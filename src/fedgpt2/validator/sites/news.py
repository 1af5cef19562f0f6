"""Tell the sites how the run is doing, each with its own losses, and send them the model at the end."""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from fedgpt2.model.pretrained.extras import Papers
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.protocol.news import News
from fedgpt2.reporting.observe.view import RunView
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.news import Newsroom
from fedgpt2.validator.sites.asking import Asker

_SITS_OUT = "its share of a step is under one sequence, so it has none in some rounds"


class SiteNewsroom(Newsroom):
    """The `Newsroom` of the `members` of a group. It sends nothing to a site that has left it."""

    def __init__(
        self,
        ctx: RunContext,
        view: RunView,
        discovery: Discovery,
        members: frozenset[Hotkey],
        asker: Asker,
        papers: Callable[[], Papers | None],
    ) -> None:
        own = {miner.hotkey for miner in ctx.collector.miners if miner.own}  # the operator has the run's directory
        self.gains: Mapping[Hotkey, tuple[float, float]] | None = None  # at the end; see `News.own_losses`
        self._others = members - own
        self._discovery = discovery
        self._asker = asker
        self._papers = papers
        super().__init__(ctx, view, self._connected, guests=self._others)

    def amend(self, news: News) -> News:
        """Add the receiver's own losses, and how many sites the run waits for."""
        has_share = not (news.idle and news.round)
        losses = self._view.site_losses() if self.gains is None else self.gains
        return replace(
            news,
            idle="" if has_share else _SITS_OUT,
            own_losses=losses.get(Hotkey(news.receiver)),
            awaited=self._asker.holding_up,
        )

    def papers(self) -> Papers | None:
        """See `Newsroom`; every site gets the card."""
        return self._papers()

    def _connected(self) -> dict[Hotkey, AxonClient]:
        return {hotkey: client for hotkey, client in self._discovery.readers().items() if hotkey in self._others}
