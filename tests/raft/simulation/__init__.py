"""A deterministic simulation of five real Raft members in virtual time.

Each member is an unmodified RaftNode with PySyncObj, the journal, the snapshot store and the TCP
transport. Only the operating system below them is simulated. The asyncio front end (`log.py`,
`thread.py`), TLS, host name lookups and offline recovery are not run.

    scheduler     virtual time, processes and threads
    disk          files that lose unsynced writes in a power cut
    network       TCP sockets with delays, resets and partitions
    environment   puts these in the place of the standard modules that cube.raft uses
    host          runs one member and its state machine
    safety        checks Raft's safety properties and its rules for votes and commits
    cluster       five hosts, their clients, and the check for linearizability
    scenario      random faults, followed by the check for convergence
    planted       classic Raft bugs that the simulation must find

Run it with scripts/campaigns/simulate-raft.
"""
