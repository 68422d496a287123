"""Whole clusters in virtual time, as FoundationDB and TigerBeetle test theirs: a run follows from its seed.

Production code: cube.agent.node with all its services and machines, and the HTTP API. Simulated: time, the
network, hosts (disk, engine, clock) and the log: a small Raft that keeps the contract of cube.ports.log.

    time        one order of events; each process has an event loop, which can be killed or paused
    network     messages that are late, lost or cut off
    log         what the Log port promises, over members that crash and disagree: raft, journal, leading
    host        what outlives an agent: disk, engine, running tasks, clock
    agent       a node on a host; peers and api are how others ask it
    cluster     all of them, and the history of what happened
    users, jobs, operators    what people do: with which jobs, and with the hosts
    faults      what goes wrong
    watch, schedules, settled    what must be true at every moment, and once nothing fails any more
    scenario    one seed's story; scripts/campaigns/simulate plays them
    planted     old faults, put back to see them found
"""
