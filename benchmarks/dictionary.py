"""Write the entries of the Collaborative International Dictionary of English to a file, one in each paragraph.

    apt-get install dict-gcide
    .venv/bin/python benchmarks/dictionary.py runs/gcide.txt

It has enough text for the scale model to read no window twice. The entries are shuffled, as documents of the web are:
in alphabetical order a page has one subject, and a run learns the less the fewer pages its batches mix. Prints the size
and the SHA-256 of the file.
"""

import gzip
import hashlib
import re
import sys
from pathlib import Path

SOURCE = Path("/usr/share/dictd/gcide.dict.dz")
EDITION = re.compile(r"\[(1913 Webster|Webster 1913 Suppl\.|WordNet 1\.5|PJC)[^]]*\]")  # ends nearly every paragraph


def main(out: Path) -> None:
    """Write each entry in one line, without the names of its editions."""
    whole = EDITION.sub("", gzip.decompress(SOURCE.read_bytes()).decode("latin-1"))
    entries = [" ".join(entry.split()) for entry in re.split(r"\n(?=\S)", whole)]
    entries.sort(key=lambda entry: hashlib.sha256(entry.encode()).digest())
    text = "\n\n".join(filter(None, entries)).encode()
    out.write_bytes(text)
    print(f"{out}: {len(text):,} bytes, sha256 {hashlib.sha256(text).hexdigest()}")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
