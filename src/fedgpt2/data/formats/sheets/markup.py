"""Go through a large XML file in a zip archive, with little of it in memory."""

from collections.abc import Iterator
from typing import IO
from xml.etree.ElementTree import Element, TreeBuilder, XMLParser

_BLOCK_BYTES = 1 << 15  # so few elements are freed before the garbage collector has to look at them again
_LONGEST_TEXT = 80 << 20  # bytes between two tags; more than the longest record has in any script


class LongTextError(Exception):
    """A text is too long to be kept in memory."""


def growing(stream: IO[bytes]) -> Iterator[tuple[Element, bool]]:
    """Yield the root of an XML file after each block, and whether it is complete. Raises ParseError, LongTextError.

    Until it is, the last child of each element may lack its end. The caller deletes the elements that it has used.
    This takes half the time of `iterparse`, which passes every element through Python.
    """
    builder = TreeBuilder()
    document = builder.start("document", {})
    parser = XMLParser(target=builder)  # noqa: S314  (expat limits the expansion of entities, and fetches none)
    untagged = 0
    with stream:
        while block := stream.read(_BLOCK_BYTES):
            untagged = 0 if b"<" in block else untagged + len(block)
            if untagged > _LONGEST_TEXT:
                raise LongTextError
            parser.feed(block)
            if len(document):
                yield document[0], False
    parser.close()
    yield document[0], True


def taken(parent: Element, *, is_complete: bool) -> list[Element]:
    """Remove the children that have their end from an element of `growing`, and return them."""
    count = len(parent) if is_complete else max(0, len(parent) - 1)
    children = parent[:count]
    del parent[:count]
    return children


def whole(stream: IO[bytes]) -> Element:
    """Return the root of a small XML file. Raises ParseError."""
    return next(root for root, is_complete in growing(stream) if is_complete)


def namespace(element: Element) -> str:
    """Return the beginning of an element's tag that names its namespace, with the braces."""
    return element.tag[: element.tag.find("}") + 1]
