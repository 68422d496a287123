"""Deterministic simulation of whole clusters, in the style of FoundationDB and TigerBeetle.

A run uses virtual time and is fully determined by its random seed. It runs the production code for
the HTTP API and for cube.agent.node, including all services and state machines. Time, the network,
the hosts (disk, engine, clock) and the log are simulated. The log is a small Raft implementation
that follows the contract of cube.ports.log.

- time: a global event queue, and per-process event loops that can be killed or paused
- network: delayed, lost and blocked messages
- log, raft, journal, leader: the Log port, with members that can crash and diverge
- host: the disk, engine, running tasks and clock, all of which outlive an agent
- agent, peers, api: a node on a host, and its internal and public APIs
- cluster: all hosts and agents, and the event history
- users, jobs, operators: simulated people who manage jobs and hosts
- faults: fault injection
- watch, schedules, convergence: invariants, checked continuously and after the faults end
- scenario: the run for one seed, as used by scripts/campaigns/simulate
- volumes, volume_scenario: simulated data in volumes, and the run that moves and restores it
- failover_oracle, failover_faults, failover_scenario: the run with standbys and failovers
- postgres_servers, postgres_oracle, postgres_scenario: the run with a streaming standby
- outage_jobs, outage_faults, outage_scenario: the run that judges forecasts and alarms from outside
- year: a year of one realistic project, driven through the command line
- releases: sequences of ordinary deploys, judged from a visitor's side
- campaign: many seeds at once, for scripts/campaigns/simulate
- planted: old bugs, reintroduced to check that the simulation finds them
"""
