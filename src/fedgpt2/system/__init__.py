"""What the programs need of the operating system: files that survive a crash, shared memory, child processes."""
