"""Generate the JSON schema of a job from the table of keys."""

from cube.jobfile.keys import JOB
from cube.jobfile.values import Duration, Schema

DURATION: Schema = Duration().schema() | {"type": ["string", "number"], "minimum": 0}


def job_schema() -> Schema:
    """Return the JSON schema of a job.

    Every valid job matches the schema. Some invalid jobs match too, because a schema cannot express
    the constraints between keys.
    """
    return JOB.schema()
