"""Read a list or an object as Python and numpy print it, which is how pandas and `datasets` put it into CSV. No I/O."""

import ast
import re
import warnings

_TOKEN = re.compile(
    r"""\s*+(?:
        (?P<ignored> ,\s*(?:dtype=[\w'<>|\[\]]+ | shape=\([\d,\ ]*\)) )
      | (?P<opening> (?:array|list|np\.\w+)?\( | [\[{] )
      | (?P<value> [ub]?(?!'{3}|"{3})(?: '(?:[^'\\]|\\.)*+' | "(?:[^"\\]|\\.)*+" )
                 | [-+]?\.?\d[\d.]*(?:[eE][-+]?\d+)? | True|False|None|nan )
      | (?P<closing> [\])}] )
      | (?P<separator> [,:] )
    )""",
    re.VERBOSE | re.DOTALL,
)


def unprinted(text: str) -> object:
    """Return the value that `text` shows; the text itself if it is none, or if numpy has left a part of it out.

    >>> unprinted("[{'text': array(['a', 'b'], dtype=object)} {'at': [1 -2]}]")
    [{'text': ['a', 'b']}, {'at': [1, -2]}]
    """
    literal = []
    place = 0
    end = len(text.rstrip())
    follows_value = False
    while place < end:
        token = _TOKEN.match(text, place)
        if token is None:
            return text
        place = token.end()
        kind = token.lastgroup or ""
        if kind == "ignored":
            continue
        if follows_value and kind in ("opening", "value"):  # numpy writes no commas, and Python would join two strings
            literal.append(",")
        literal.append(token[kind][-1] if kind == "opening" else "None" if token[kind] == "nan" else token[kind])
        follows_value = kind in ("value", "closing")
    try:
        with warnings.catch_warnings(action="ignore"):  # of unknown escapes
            value = ast.literal_eval("".join(literal))
    except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        return text
    return value if isinstance(value, list | dict) else text
