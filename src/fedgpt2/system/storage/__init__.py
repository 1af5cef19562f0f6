"""Files, locks and buffers.

files          durable writes, private folders, and errors of the disk
private_output whether others can read what is printed
locks          locks of folders
database       SQLite files
file_systems   the kind of file system under a folder
moved_paths    finds a file that has moved with its project
bases          finds a LoRA run's base model by its digest
buffer_pools   large buffers that are mapped from files
pinned         host memory for copies to and from a GPU
shared_memory  segments that other processes read
"""
