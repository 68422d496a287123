"""Decide whether the backup repository would be lost together with the cluster's hosts."""

import re

from cube.data.protection.set_plans import is_single_host
from cube.model.cluster import ClusterState
from cube.model.network.ingress import claimed_sites
from cube.model.parsing.addresses import is_loopback
from cube.model.storage.repository import directory_of

_SERVER = re.compile(r"(?:s3|rest|sftp):(?:https?:)?(?://)?(?:[^@/]*@)?(\[[^]]*\]|[^:/]*)")


def is_repository_inside(state: ClusterState, *, is_mounted: bool) -> bool:
    """Return True if the repository seems to be on the hosts whose loss it should make up for.

    A directory `is_mounted` if it is on a file server, as one that several hosts share must be.
    """
    address = state.settings.volumes.repository
    if directory_of(address):
        return is_single_host(state) and not is_mounted
    if (server := _SERVER.match(address)) is None:
        return False
    host = server[1].strip("[]").lower()
    facts = [node.facts for node in state.nodes.values()]
    own = {name for one in facts for name in (one.advertise, one.public_host, one.local_host)}
    own |= {site.host for job in state.jobs.values() for site in claimed_sites(job.spec)}
    return host in own or is_loopback(host)
