"""What the next round will be: the text for each miner, and the learning rate. Pure: no clock, no I/O, no torch."""
