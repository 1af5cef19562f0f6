"""Prepare and end this process, and start other programs.

supported_os      refuses Windows
start_and_exit    output streams, OpenMP, interrupts and the exit
child             one child process
process_group     named children with log files
local_miners      miners as children, for `train` and the demo
fork_per_request  lets a worker answer each request in a copy of itself
browser           opens a web page
"""
