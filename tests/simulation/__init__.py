"""Deterministic simulation of whole clusters, in the style of FoundationDB and TigerBeetle.

A run uses virtual time and is fully determined by its seed. cube.agent.node, with all its services
and state machines, and the HTTP API are production code. Time, the network, the hosts (disk,
engine, clock) and the log are simulated. The log is a small Raft that follows the contract of
cube.ports.log.

- time: one global order of events, and an event loop per process that can be killed or paused
- network: delayed, lost and blocked messages
- log, raft, journal, leading: the Log port, on members that crash and disagree
- host: the disk, engine, running tasks and clock, which outlive an agent
- agent, peers, api: a node on a host, and the ways to call it
- cluster: all hosts and agents, and the event history
- users, jobs, operators: simulated people who manage jobs and hosts
- faults: fault injection
- watch, schedules, settled: invariants, checked continuously and after the faults end
- scenario: the run for one seed, as used by scripts/campaigns/simulate
- planted: old bugs, reintroduced to check that the simulation finds them
"""
