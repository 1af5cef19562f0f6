"""The algorithms that no new run chooses. Frozen: only a flag, a resumed run or a released validator asks for them."""
