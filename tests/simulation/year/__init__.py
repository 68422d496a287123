"""A year of one realistic project, as run by `scripts/campaigns/simulate --year`.

The team uses only compose files and the real command line. The checks use only what the API says
and a ledger of the simulated disks, so they do not depend on how Cube represents protection.

A year has twelve months of EVENTS_PER_MONTH events, each of which runs at full rate until the
project has recovered. The idle rest of a month is skipped by setting all wall clocks forward.
Whatever is due by the calendar, such as a backup or a scheduled run, therefore happens once a month
instead of daily, and no timer sees that time pass.

- project: the compose files
- builds: the application's images
- ledger: the writes that were acknowledged, and what may happen to them
- engine: the programs in the containers, and their volumes
- adapters: the agent's real volume services, on simulated tools and a simulated repository
- terminal: the real command line, in virtual time
- checks: what Cube says about the project, compared with the ledger
- team: what people do
- scenario: the run for one seed
- hazards: short runs in which nothing may fail over
- known, planted: the faults that Cube is known to have, and bugs that the checks must find
"""
