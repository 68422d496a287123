"""This node's part in serving sites, and, where it leads, their certificates."""

from __future__ import annotations

from collections.abc import Callable

from cube.agent.base import Base
from cube.agent.node import Loops, Node
from cube.host import entropy
from cube.model.storage.stored_values import CERT
from cube.ports.cluster import SealSecret
from cube.sites.adapters.acme.authority import AcmeAuthority
from cube.sites.adapters.acme.preflight import HttpNameLooks
from cube.sites.adapters.caddy import CaddyProxy
from cube.sites.adapters.site_certificates import X509SiteCertificates
from cube.sites.certificate_loop import Means, keep_certificates
from cube.sites.proxy_job_loop import keep_ingress
from cube.sites.site_loop import SiteLoop


class NodeSites:
    """`loop` is made from the start: launches of the proxy need it."""

    def __init__(self, base: Base, why_not: Callable[[], str]) -> None:
        """`why_not`: see SiteLoop."""
        self._base = base
        self.loop = SiteLoop(
            base.node_id, base.feed, CaddyProxy(base.data_dir), X509SiteCertificates(),
            base.values, base.clock, why_not,
        )  # fmt: skip

    def loops(self, node: Node) -> Loops:
        base, propose = self._base, node.proposer.propose
        means = Means(
            states=base.feed,
            propose=propose,
            secrets=base.values,
            authority=AcmeAuthority(),
            names=HttpNameLooks(),
            now_ms=node.leader_clock.now_ms,
            clock=base.clock,
            new_token=entropy.new_id,
        )

        def term() -> int | None:
            """In which this node leads, and has all that was committed before."""
            status = node.log.status()
            return status.term if status.leads else None

        return {
            "proxy": self.loop.run(),
            "outdated_proxy": self.loop.replace_outdated(propose),
            "ingress": keep_ingress(
                base.feed, lambda: node.log.status().leads, propose, entropy.short_id, base.clock
            ),
            "acme": node.supervisor.keep_running(
                "certificates", lambda: keep_certificates(means, term)
            ),
        }


def sealing_certificates(seal: SealSecret) -> SealSecret:
    """The same, and a certificate that cannot be used is refused: BadPacket."""
    certificates = X509SiteCertificates()

    def checked(name: str, value: bytes) -> tuple[bytes, bytes]:
        if name.startswith(CERT):
            _ = certificates.read(value, name.removeprefix(CERT))
        return seal(name, value)

    return checked
