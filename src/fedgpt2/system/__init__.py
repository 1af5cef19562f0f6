"""What the programs need of the operating system: files that survive a crash, shared memory, child processes.

storage           files, locks and buffers
launch            this process and its children
free_ports        ports for the programs that this one starts
mps_lock          lets one thread at a time use a Mac's GPU
machine_identity  whether another program runs on the same machine
"""
