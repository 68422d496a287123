"""Short sequences that once went wrong, for `simulate --releases --story NAME`."""

from collections.abc import Callable

from tests.simulation.releases.project import PORT, Build, Release
from tests.simulation.releases.steps import Action, Story


def repaired_migration() -> Story:
    story = Story(Release())
    story.deploy(app=story.new_app(Build.MIGRATION_NEEDS_REPAIR))
    return story.then(Action.REPAIR_DATA).retry()


def database_and_application() -> Story:
    story = Story(Release(replicas=2))
    return story.deploy(app=story.new_app(), time_zone="Asia/Tokyo")


def new_password() -> Story:
    return Story(Release(replicas=3)).deploy(password="second-password")


def silent_build_with_uploads() -> Story:
    story = Story(Release(has_uploads=True))
    return story.deploy(app=story.new_app(Build.NEVER_ANSWERS, migrates=False))


def mistyped_check() -> Story:
    return Story(Release(replicas=2)).deploy(check_port=PORT + 1)


def variable_after_a_failover() -> Story:
    story = Story(Release(is_protected=True)).then(Action.MOVE_TAG).then(Action.FAIL_OVER)
    return story.deploy(time_zone="Asia/Tokyo")


def rollback_of_a_variable() -> Story:
    return Story(Release(is_protected=True, replicas=2)).deploy(log_level="debug").roll_back()


def rollback_of_static_files() -> Story:
    story = Story(Release(has_static_files=True, replicas=2))
    return story.deploy(app=story.new_app(migrates=False)).roll_back()


def database_and_more_replicas() -> Story:
    return Story(Release()).deploy(time_zone="Asia/Tokyo", replicas=3)


def retry_after_the_migration() -> Story:
    story = Story(Release(is_protected=True, has_hook=True))
    return story.deploy(app=story.new_app(Build.HOOK_NEEDS_REPAIR)).retry()


def rollback_of_the_database_and_a_hook() -> Story:
    story = Story(Release(has_uploads=True, has_hook=True))
    return story.deploy(app=story.new_app(Build.CRASHES), time_zone="Asia/Tokyo")


_ALL: tuple[Callable[[], Story], ...] = (
    repaired_migration,
    database_and_application,
    new_password,
    silent_build_with_uploads,
    mistyped_check,
    variable_after_a_failover,
    rollback_of_a_variable,
    rollback_of_static_files,
    database_and_more_replicas,
    retry_after_the_migration,
    rollback_of_the_database_and_a_hook,
)
STORIES = {tell.__name__.replace("_", "-"): tell().steps for tell in _ALL}
