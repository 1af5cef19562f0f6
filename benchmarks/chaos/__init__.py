"""Run a federation of real processes, cause faults on a schedule, and check that it survives them.

    python -m benchmarks.chaos --miners 16 --minutes 30

`program` runs it, and `settings` has its flags. `faults` lists the faults, which act on the processes of `federation`,
on their clocks and disks (`machine`), and on their connections (`relay`). `report` checks the promises by what was
`observed`, and by the `useful_time`.
"""
