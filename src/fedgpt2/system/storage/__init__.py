"""Write files that survive a power cut, save and load checkpoints, open SQLite files, and map buffers from disk."""
