"""Follow single messages from reply to reply, where each names its parent, as OpenAssistant's do. No I/O."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from fedgpt2.data.formats.single_messages import Turn


def branches(turns: Sequence[Turn]) -> Iterator[list[Turn]]:
    """Yield the turns of one conversation from its first message to each last one. Raises ValueError.

    An answer that several branches share is learnt only in the first. A turn without a parent follows the one above.
    """
    places = {turn.own: place for place, turn in enumerate(turns) if turn.own}
    if not any(turn.parent in places for turn in turns):
        yield list(turns)
        return
    replies = _replies(turns, places)
    seen: set[int] = set()
    path: list[int] = []
    waiting = [(0, place) for place in reversed(replies.get(None, []))]
    while waiting:
        depth, place = waiting.pop()
        path[depth:] = [place]
        waiting += [(depth + 1, reply) for reply in reversed(replies.get(place, []))]
        if place not in replies:
            yield [_as_context(turns[each]) if each in seen else turns[each] for each in path]
            seen.update(path)
    if circle := [turn for place, turn in enumerate(turns) if place not in seen]:
        raise ValueError(f"{circle[0].place}: its parents lead to no first message")


class Roots:
    """Finds the first message of each tree, in a file that has no ids of conversations."""

    def __init__(self) -> None:
        self._roots: dict[str, str] = {}
        self._last = ""

    def of(self, turn: Turn) -> str:
        """Return the id of the tree of the next row. Raises ValueError for an answer to an unknown message."""
        if turn.parent in self._roots:
            self._last = self._roots[turn.parent]
        elif turn.role in ("system", "user"):
            self._last = turn.own or turn.place
        elif turn.parent:
            raise ValueError(
                f"its parent {turn.parent[:40]} is in no row above, and no column conversation_id groups them"
            )
        self._roots[turn.own or turn.place] = self._last
        return self._last


def _replies(turns: Sequence[Turn], places: dict[str, int]) -> dict[int | None, list[int]]:
    """Return the places of the replies to each turn, and under None those of the first messages."""
    replies: dict[int | None, list[int]] = {}
    # Some logs name a parent only for answers; but where just one message lacks it, that is the first.
    has_gaps = sum(turn.parent not in places for turn in turns) > 1
    is_linked = not has_gaps or any(turn.parent in places and turn.role == "user" for turn in turns)
    for place, turn in enumerate(turns):
        parent = places.get(turn.parent)
        is_asking = turn.role in ("system", "user")
        if parent is None and turn.parent and not is_asking:
            raise ValueError(f"{turn.place}: its parent {turn.parent[:40]} is not in its conversation")
        if parent is None and place and not (is_asking and (is_linked or turn.parent)):
            parent = place - 1
        replies.setdefault(parent, []).append(place)
    return replies


def _as_context(turn: Turn) -> Turn:
    return replace(turn, messages=[each.as_context() for each in turn.messages])
