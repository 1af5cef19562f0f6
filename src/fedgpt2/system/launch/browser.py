"""Open a page in the user's web browser."""

import threading
import webbrowser


def browse(address: str) -> None:
    """Open `address` in a web browser. Some browsers return only when they end, so a thread waits for them."""
    threading.Thread(target=webbrowser.open, args=(address,), daemon=True).start()
