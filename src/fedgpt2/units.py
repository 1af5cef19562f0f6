"""Format a number of bytes for messages."""


def volume(size: float) -> str:
    """Format a number of bytes in decimal units: `55.2 MB`."""
    for unit in ("B", "kB", "MB", "GB"):
        if size < 1000:
            return f"{size:.0f} {unit}" if unit == "B" else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} TB"
