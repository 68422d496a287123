"""Compose files: YAML of the compose specification to the tree of a job file, or every error at once.

project.py is where to begin. A file's tree becomes that of a job file, which cube.jobfile reads;
errors come back at the places of the compose file. What a file names beside it (other files, variables)
are values that the caller gives: the command line reads them, the API has none. A missing one is asked
for, and all begins again once it is there.

What was decided, and what it costs:

- What the file does not say is as Docker Compose has it where images count on it: no init, no limit of
  memory, no restart of what ended with 0. A program that handles no SIGTERM is killed after
  `stop_timeout`.
- A limit reserves nothing, as what runs on one host with Docker Compose should fit there with Cube. A node
  can be promised more memory than it has.
- What an application runs without (`internal` networks, fixed addresses, IPv6) is warned of, not refused.
  Notes that nobody has to act on are shown by `cube job convert` alone.
- Secrets and configs are stored before the job is submitted. A job that is refused afterwards leaves them
  unused.
- Only files that are named are read, `compose.override.yaml` too: what runs on a cluster is what was asked
  for.
- Networks are words that nobody declares. `external` ones are not the engine's: those end at their node.
"""
