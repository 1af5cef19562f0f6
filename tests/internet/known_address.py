"""Run a module whose endpoints know their public address: python -m tests.internet.known_address ADDRESS MODULE ...

A real relay reports that address; the stand-in cannot.
"""

import runpy
import sys

import iroh


def main():
    _, address, module, *words = sys.argv
    bind = iroh.Endpoint.bind

    async def bind_with_address(options):
        endpoint = await bind(options)
        (port,) = (each.rpartition(":")[2] for each in endpoint.bound_sockets() if not each.startswith("["))
        await endpoint.add_external_addr(f"{address}:{port}")
        return endpoint

    iroh.Endpoint.bind = bind_with_address
    sys.argv = [module, *words]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
