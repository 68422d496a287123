"""Tests of the sequences themselves, which need no cluster."""

from tests.simulation.releases.project import Build, Release
from tests.simulation.releases.steps import Action, Outcome, Story, draw


def test_thirty_seeds_have_every_action_build_and_failure() -> None:
    steps = [step for seed in range(30) for step in draw(seed)]
    assert {step.action for step in steps} == set(Action)
    assert {step.release.app.build for step in steps} == set(Build)
    assert {step.failing_service for step in steps} == {"", "migrate", "hook", "web"}


def test_failed_build_leaves_the_old_release_on_the_new_schema() -> None:
    story = Story(Release())
    story.deploy(app=story.new_app(Build.CRASHES), time_zone="Asia/Tokyo")
    assert story.now == Outcome(Release(), schema=2, database_image=0)


def test_migration_succeeds_only_after_the_repair() -> None:
    story = Story(Release())
    story.deploy(app=story.new_app(Build.MIGRATION_NEEDS_REPAIR)).retry()
    story.then(Action.REPAIR_DATA).retry()
    assert [step.outcome.schema for step in story.steps] == [1, 1, 1, 1, 2]
