"""The tables of the pages, from the records."""
