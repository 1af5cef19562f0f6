"""The CPU or GPU on which a model computes.

selection     find the device that `--device` names, and prepare the process for it
precision     bf16, fp16 or fp32: which is fastest, and autocast
memory        free and used memory, and giving it back
host_limits   the cores and the memory of the machine or its container
failures      recognise a device that is full or no longer computes
nvidia        ask the driver, and advise on the build of torch
"""
