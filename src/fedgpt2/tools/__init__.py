"""The commands `simulate`, `doctor` and `conformance`, which drive real miners and validators."""
