"""How a host becomes a node of a cluster.

It makes a cluster (`bootstrap`) or gets into one that is there (`join`), and writes down which (`record`).
A join token gets it a certificate (`certificates`) and the cluster's keys (`keyring`). `registration` then
tells the cluster what the node has. `token_desk` makes join tokens, and whatever else is secret.
"""
