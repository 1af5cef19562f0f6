"""Tell a host in WSL2 how other machines can reach it.

By default, WSL2 is a virtual machine behind a NAT inside Windows, so not even the LAN reaches its address. Only an
administrator of Windows can change that: https://learn.microsoft.com/windows/wsl/networking
"""

import os
import subprocess

_SECONDS = 5.0


def wsl_advice(address: str, port: int, invite: str = "fedgpt2 invite") -> str:
    """Return what to do if the server at this machine's `address` is behind WSL2's NAT, and else "". Blocking.

    `invite`: the command that makes a link to the run.
    """
    if not _is_behind_nat():
        return ""
    return (
        "other machines cannot reach WSL2 yet; enter this in a PowerShell of an administrator:\n"
        f"  netsh interface portproxy add v4tov4 listenport={port} connectport={port} connectaddress={address}\n"
        f"  netsh advfirewall firewall add rule name=fedgpt2 dir=in action=allow protocol=TCP localport={port}\n"
        f"then, with the address that ipconfig shows there, enter here: {invite} --address ADDRESS:{port}"
    )


def _is_behind_nat() -> bool:
    command = ["wslinfo", "--networking-mode"]
    try:
        answer = subprocess.run(command, capture_output=True, text=True, timeout=_SECONDS, check=True)  # noqa: S603
    except (OSError, subprocess.SubprocessError):
        return "WSL_INTEROP" in os.environ  # early releases of WSL2 have neither this program nor another mode
    return answer.stdout.strip() == "nat"
