"""Turn a host into a node of a cluster.

The host creates a cluster (`bootstrap`) or joins an existing one (`join`), and saves its membership
(`record`). It exchanges a join token for a certificate (`certificates`) and the cluster's keys
(`keyring`). `registration` then reports the node's facts to the cluster. `token_issuer` creates
join tokens and other secrets.
"""
