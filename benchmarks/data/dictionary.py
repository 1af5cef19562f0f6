"""Write the entries of the Collaborative International Dictionary of English to a file, one in each paragraph.

    apt-get install dict-gcide
    .venv/bin/python -m benchmarks.data.dictionary runs/gcide.txt

It has enough text for the scale model to read no window twice. The entries are in alphabetical order. Prints the
size and the SHA-256 of the file.
"""

import gzip
import hashlib
import re
import sys
from pathlib import Path

SOURCE = Path("/usr/share/dictd/gcide.dict.dz")
EDITION = re.compile(r"\[(1913 Webster|Webster 1913 Suppl\.|WordNet 1\.5|PJC)[^]]*\]")  # ends nearly every paragraph


def text() -> bytes:
    """Return each entry in one line, without the names of its editions."""
    whole = EDITION.sub("", gzip.decompress(SOURCE.read_bytes()).decode("latin-1"))
    entries = [" ".join(entry.split()) for entry in re.split(r"\n(?=\S)", whole)]
    return "\n\n".join(filter(None, entries)).encode()


def main(out: Path) -> None:
    """Write the file."""
    content = text()
    out.write_bytes(content)
    print(f"{out}: {len(content):,} bytes, sha256 {hashlib.sha256(content).hexdigest()}")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
