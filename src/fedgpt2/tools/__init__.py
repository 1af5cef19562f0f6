"""The commands `simulate`, `doctor`, `conformance`, `bench` and `chaos`, which drive real miners and validators."""
