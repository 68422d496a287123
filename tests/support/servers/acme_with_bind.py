"""The process that orders certificates, with a test's BIND in place of the machine's resolver."""

import os

import dns.resolver

from cube.sites.adapters.acme import ordering

VARIABLE = "CUBE_TEST_BIND_PORT"


def resolver_at(port: int) -> dns.resolver.Resolver:
    resolver = dns.resolver.Resolver(configure=False)
    resolver.port = port
    resolver.nameservers = ["127.0.0.1"]
    return resolver


if __name__ == "__main__":
    dns.resolver.default_resolver = resolver_at(int(os.environ[VARIABLE]))
    ordering.main()
