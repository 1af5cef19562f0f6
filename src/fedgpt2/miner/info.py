"""Write the miner's info in a form that its caller can read.

A caller announces in its challenge that it reads the field `ext`. Among the callers that do not announce it, some
refuse the field and some need it, and their requests are the same. But both kinds ask again until they can use the
miner, so a caller that repeats its request gets the other form in between.
"""

from weakref import WeakKeyDictionary

from msgspec import UNSET

from fedgpt2.data.manifest import SCHEMES
from fedgpt2.miner.orders import architectures
from fedgpt2.miner.service import Miner
from fedgpt2.network.link.base import SOFTWARE
from fedgpt2.protocol.messages import PROTOCOL_VERSION, READS_EXT, Info
from fedgpt2.training import codec

__all__ = ["InfoWriter"]

_NAME_LENGTH = 200  # characters that are sent; validators show fewer


class InfoWriter:
    """Answers the requests for the info of one miner."""

    def __init__(self, miner: Miner, *, name: str = "", tls: bool = False, news: bool = False) -> None:
        """`tls`, `news`: whether the miner's server takes these."""
        self._name = name[:_NAME_LENGTH]
        self._offers = {"tls": tls, "news": news}
        self._miner = miner
        self._asked: WeakKeyDictionary[object, int] = WeakKeyDictionary()  # requests in a row, by connection

    def write(self, challenge: str, connection: object | None, *, readable: bool = False) -> Info:
        """Return the info for a request with this `challenge`, which arrived on `connection` (None: it is closed).

        `readable`: whether others could read it; the name then waits for the request with TLS.
        """
        ext = {
            "update_codecs": codec.names("update"),
            "parameters": self._miner.largest_model,
            "architectures": architectures(),
            "pages": self._miner.takes_pages,
            "downloads": self._miner.downloader.allowed,
            "schemes": SCHEMES,
            "terms": True,
            "testimony": True,
            "tickets": True,
            "ahead": True,
            "duplex": True,
            "optimizer": True,
            "split": True,
            "memory": self._miner.usable_memory,
            "log": self._miner.writes_log,
            "name": "" if readable and self._offers["tls"] else self._name,
            **self._offers,
        }
        if self._miner.takes_masks:
            ext["masks"] = True
        if self._miner.shares_memory:
            ext["shared_memory"] = True
        reads_ext = challenge.startswith(READS_EXT) or not self._other_form_due(connection)
        return Info(
            hotkey=self._miner.hotkey,
            versions=(PROTOCOL_VERSION,),
            package=SOFTWARE,
            state_codecs=codec.names("state"),
            gradient_codecs=codec.names("gradient"),
            strategies=self._miner.strategies,
            message_bytes=self._miner.message_bytes,
            challenge=challenge,
            ext=ext if reads_ext else UNSET,
        )

    def accepted(self, connection: object | None) -> None:
        """Note a signed request on `connection`: its caller could use the info."""
        if connection is not None:
            self._asked.pop(connection, None)

    def _other_form_due(self, connection: object | None) -> bool:
        """Count a request; whether it is the 2nd, 4th, 8th, … in a row.

        The gaps grow because a validator that waits for another reason, such as a free slot, reports each change.
        """
        if connection is None:
            return False
        count = self._asked[connection] = self._asked.get(connection, 0) + 1
        return count > 1 and count.bit_count() == 1
