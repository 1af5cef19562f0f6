"""A conversation as a chat template has written it."""

from collections.abc import Sequence

from fedgpt2.data.held_out_rows import Keys
from fedgpt2.data.preparation.relatives import Exchange
from fedgpt2.model.chat.messages import Side
from fedgpt2.model.chat.render import Span


class Rendered(str):
    """The text of a conversation. It knows where its answers are, in characters."""

    learnt: tuple[Span, ...] = ()  # start and stop of each answer to learn, with its end token
    unwanted: tuple[Span, ...] = ()  # of the answers that are marked as bad, which no loss may count
    turns: tuple[int, ...] = ()  # the end of each turn of the assistant, where the text may be cut
    exchanges: Sequence[Exchange] = ()  # only until it is in the spool
    keys: Keys = Keys(0, 0)  # likewise
    side: Side = ""  # likewise
