"""Two homes behind routers, and a relay between them, for the tests and benchmarks of links with a relay.

iroh asks the router for a port even when it is bound to loopback. So whatever opens an endpoint runs in network
namespaces that have no route out.
"""
