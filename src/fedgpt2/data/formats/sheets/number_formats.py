"""The text that a cell shows for its value under a number format (ECMA-376, part 1, 18.8.30 and 18.8.31). No I/O.

A workbook does not say in which country it is opened. So the decimal point, the separator of thousands and the short
date are those of the United States. The width of a column plays no part, as in a CSV file that is saved from the sheet.
"""

import math
import re
from datetime import datetime, timedelta
from decimal import Decimal, DefaultContext, localcontext
from functools import lru_cache

import xlfmt

from fedgpt2.data.formats.sheets.cells import ShownTime, Unusable, error_cell

GENERAL = "General"
_SHORT_DATE = "m/d/yyyy"
BUILT_IN = {  # the formats that a workbook names only by their numbers
    **{1: "0", 2: "0.00", 3: "#,##0", 4: "#,##0.00", 9: "0%", 10: "0.00%", 11: "0.00E+00", 48: "##0.0E+0"},
    **dict.fromkeys((5, 6), '"$"#,##0;("$"#,##0)'),
    **dict.fromkeys((7, 8), '"$"#,##0.00;("$"#,##0.00)'),
    **{12: "# ?/?", 13: "# ??/??", 14: _SHORT_DATE, 15: "d-mmm-yy", 16: "d-mmm", 17: "mmm-yy"},
    **{18: "h:mm AM/PM", 19: "h:mm:ss AM/PM", 20: "h:mm", 21: "h:mm:ss", 22: f"{_SHORT_DATE} h:mm"},
    **dict.fromkeys((37, 38), "#,##0;(#,##0)"),
    **dict.fromkeys((39, 40), "#,##0.00;(#,##0.00)"),
    **{41: '#,##0;(#,##0);"-"', 42: '"$"#,##0;"$"(#,##0);"$-"'},
    **{43: '#,##0.00;(#,##0.00);"-"', 44: '"$"#,##0.00;"$"(#,##0.00);"$-"'},
    **{45: "mm:ss", 46: "[h]:mm:ss", 47: "mm:ss.0"},
    # These are written differently in China, Japan and Korea.
    **dict.fromkeys((*range(27, 32), 36, 50, 51, 54, 57, 58), _SHORT_DATE),
    **dict.fromkeys((*range(32, 36), 52, 53, 55, 56), "h:mm:ss"),
}
_OF_SYSTEM = {  # marks that stand for the formats of the computer's settings
    **dict.fromkeys(("f800", "x-sysdate"), "dddd, mmmm d, yyyy"),
    **dict.fromkeys(("f400", "x-systime"), "h:mm:ss AM/PM"),
}
_LITERAL = re.compile(r'("[^"]*"|[\\_*].|\[(?![hms]+\])[^\]]*\]|general|e[+-])', re.IGNORECASE)
_LOCAL_GENERAL = re.compile("G/(通用格式|標準|표준)")
_LANGUAGE = re.compile(r"\[\$-([^\]]*)\]")
_ENGLISH = 9  # the last byte of Windows' numbers for its variants
_OTHER_DIGITS = re.compile(r"\[(dbnum|natnum)", re.IGNORECASE)
_DIGITS = 15  # that a spreadsheet keeps of a number
_ALL_DIGITS = 310  # of the largest float; a sign of a format, such as %, adds at most two
_SMALLEST = 1e-9  # that is written without an exponent
_DAY = 86_400  # seconds
_REMEMBERED = 1 << 14  # texts of each format
_OTHER_FORMAT = "give its column another number format"


class NumberFormat:
    """A format code, such as `0.00%`."""

    def __init__(self, code: str, *, from_1904: bool) -> None:
        """`from_1904`: whether the workbook counts its days from that year."""
        language = found[1].lower() if (found := _LANGUAGE.search(code)) else ""
        self._code = _OF_SYSTEM.get(language, _LOCAL_GENERAL.sub(GENERAL, _LANGUAGE.sub("", code)))
        self._from_1904 = from_1904
        self._first_day = datetime(1904, 1, 1) if from_1904 else datetime(1899, 12, 30)
        symbols = "".join(_LITERAL.split(self._code)[::2]).lower()
        self._is_general = self._code.lower() in ("", "general", "@")
        self._is_date = bool(re.search("[ymdhs]", symbols))
        self._is_duration = "[" in symbols
        self.changes_texts = not self._is_general and ("@" in symbols or symbols.count(";") >= 3)
        self._is_foreign = bool(_OTHER_DIGITS.search(code)) or _is_foreign(language, symbols)
        # The smallest unit of time that it shows, in seconds
        self._step = 1 if "s" in symbols else 60 if re.search("h.*m|\\[m", symbols) else 3600
        self._has_fractions = bool(re.search(r"s\]?\.0", symbols))
        if self._is_date:
            self._code = _with_literal_points(self._code)
        self._precision = (
            DefaultContext.prec if self._is_date else _ALL_DIGITS + 2 * len(code)
        )  # xlfmt rounds within it
        self.of_number = general if self._is_general else lru_cache(_REMEMBERED)(self._of_number)

    def of_text(self, text: str) -> str:
        """Return what a cell with a text shows."""
        if not self.changes_texts:
            return text
        shown = str(xlfmt.format_value(text, self._code)).strip()
        return text if shown == text.strip() else shown

    def of_date(self, written: str) -> str:
        """Return what a cell shows whose date or time is stored in ISO 8601. Raises ValueError."""
        if not self._is_date:
            return written
        start = self._first_day
        moment = datetime.fromisoformat(written if "-" in written[:5] else f"{start:%Y-%m-%d}T{written.lstrip('T')}")
        return self.of_number((moment.replace(tzinfo=None) - start).total_seconds() / _DAY)

    def _of_number(self, number: float) -> str:
        if not math.isfinite(number):
            return general(number)
        if self._is_foreign:
            return Unusable("?", f"is written in a language or calendar that is not supported; {_OTHER_FORMAT}")
        if self._is_duration and number < 0:
            shown = self._of_number(-number)
            return shown if isinstance(shown, Unusable) else f"-{shown}"
        if self._is_date and not 0 <= number < (datetime.max - self._first_day).days + 1:
            return _NO_DATE
        value = Decimal(general(number))
        if self._is_date and not self._has_fractions:  # 14:29:45 shows as 14:29, which xlfmt would round up
            value = Decimal(round(number * _DAY) // self._step * self._step) / _DAY
        with localcontext(prec=self._precision):
            shown = str(xlfmt.format_value(value, self._code, self._from_1904)).strip()  # the spaces only align it
        return ShownTime(shown, (self._first_day + timedelta(number)).isoformat()) if self._is_date else shown


_NO_DATE = Unusable(
    "####", f"has a number that is negative or too large for a date or time; mend the cell, or {_OTHER_FORMAT}"
)


def general(number: float) -> str:
    """Return what a number without a format shows.

    >>> general(1.1 + 2.2), general(7.0), general(1e-7), general(1e21)
    ('3.3', '7', '0.0000001', '1E+21')
    """
    if number.is_integer() and abs(number) <= 1 << 53:
        return str(int(number))
    if not math.isfinite(number):
        return error_cell("#NUM!")
    rounded = f"{number:.{_DIGITS}G}"
    return f"{Decimal(rounded):f}" if "E" in rounded and _SMALLEST <= abs(number) < 1 else rounded


def _is_foreign(language: str, symbols: str) -> bool:
    """Whether a format asks for other names of months and days than the English ones, or another calendar or script.

    `language`: its tag, or Windows' number, which may begin with two digits for the script and two for the calendar.
    `symbols`: the format without its literal texts.
    """
    if language in _OF_SYSTEM:
        return False
    if re.search("[gbe]|aaa", symbols):  # eras, and the days of the week in East Asia
        return True
    is_english = language[:2] in ("", "en")
    if re.fullmatch("[0-9a-f]{1,8}", language):
        script, calendar, _, primary = int(language, 16).to_bytes(4)
        if script > 1 or calendar > 1:
            return True
        is_english = primary == _ENGLISH
    return not is_english and ("mmm" in symbols or "ddd" in symbols)


def _with_literal_points(code: str) -> str:
    """Escape the points of a date such as dd.mm.yyyy, which xlfmt would take for those of fractions of a second."""
    parts = _LITERAL.split(code)
    parts[::2] = [re.sub(r"\.(?![0#?])", r"\\.", symbols) for symbols in parts[::2]]
    return "".join(parts)
