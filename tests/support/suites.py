"""The suites that scripts/test runs."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

TESTS = Path(__file__).parents[1]
# The tests in these folders may not run system tools.
UNIT_FOLDERS = ("tests/property", "tests/tidy", "tests/releases", "tests/unit")


@dataclass(frozen=True)
class Suite:
    """A selection of tests and the options to run them with.

    By default, there is one pytest process per core. `extra_workers` adds more processes, which
    helps when the tests spend most of their time waiting.
    """

    summary: str
    paths: tuple[str, ...]
    extra_workers: int = 0
    options: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)


def _files(*folders: str) -> list[str]:
    paths = (path for name in folders for path in (TESTS.parent / name).rglob("test_*.py"))
    return sorted(str(path.relative_to(TESTS.parent)) for path in paths)


# These would take a fifth of the quick suite's time, so only the full run includes them.
_LONG_PROPERTIES = (
    "tests/property/test_statemachine_properties.py",
    "tests/property/test_scheduler_properties.py",
    "tests/property/test_task_answers.py",
    "tests/property/test_gossip_clusters.py",
    "tests/property/test_worker_properties.py",
)
# These simulate hours of a cluster's life, search many inputs, or check the repository instead of
# Cube. They do not fit into the quick suite's five minutes, so .ci/run runs them after it.
_SLOW_FILES = (
    "tests/unit/worker/core/test_worker_lifecycle.py",
    "tests/unit/worker/core/test_worker_outages.py",
    "tests/unit/scheduler/test_ordinary_days.py",
    "tests/unit/scheduler/test_releases.py",
    "tests/unit/scheduler/test_crash_loops.py",
    "tests/unit/sites/test_record_loop.py",
    "tests/unit/sites/test_floating_address.py",
    "tests/unit/test_runner.py",
    *(path for path in _files("tests/property") if path not in _LONG_PROPERTIES),
    *_files("tests/unit/notify", "tests/tidy"),
    "tests/releases/test_recorded_logs.py",
    "tests/unit/scheduler/test_watch.py",
    "tests/unit/scheduler/placement/test_assumed_resources.py",
    "tests/unit/manager/test_node_returns.py",
    "tests/unit/manager/test_cron_leaders.py",
    "tests/unit/manager/test_autoscale_loop.py",
    "tests/unit/api/test_event_loop_blocking.py",
    "tests/unit/compose/test_compose_yaml.py",
    "tests/unit/client/test_conversation.py",
    "tests/unit/drivers/process/test_process_log_memory.py",
)
_NOT_QUICK = (*_LONG_PROPERTIES, *_SLOW_FILES)
# Files run in the order given. Slow files come first so that the workers finish at about the same
# time.
QUICK = Suite(
    "the quick suite (about 5 minutes on two cores)",
    (
        "tests/e2e/test_walkthroughs.py::test_killing_the_leader_leaves_tasks_on_other_nodes_running",
        "tests/e2e/test_service.py",
        "tests/contract/docker/test_docker_compose_options.py",
        "tests/contract/process/test_process_driver_contract.py",
        "tests/contract/process/test_process_supervisor_start.py",
        "tests/contract/test_fake_driver_contract.py",
        "tests/contract/test_http_peers.py",
        "tests/contract/tools",
        *(path for path in _files(*UNIT_FOLDERS) if path not in _NOT_QUICK),
    ),
    extra_workers=1,
    environment={"CUBE_TEST_EXAMPLES": "0.2"},
)

# The README's story takes longest and has real deadlines, so it starts first, beside tests that
# mostly wait. Short files come last, so that the workers finish at about the same time.
_ORDER = (
    "tests/application/test_readme_story.py",
    *_files("tests/network", "tests/contract/raft", "tests/contract/process"),
    *_files("tests/contract/sites"),
    *_files("tests/application"),
    *_files("tests/faults"),
    *_files("tests/e2e", "tests/security"),
    *_files("tests/simulation"),
    *_files("tests/contract"),
    *_files("tests/raft"),
    *_LONG_PROPERTIES,
    *_files("tests"),
)
# A cluster needs most of a core. With a second extra worker, its timers would expire.
ALL = Suite(
    "every test that this machine can run (two to three hours on two cores)",
    tuple(dict.fromkeys(_ORDER)),
    extra_workers=1,
    environment={"CUBE_TEST_EXAMPLES": "0.2"},
)

# One end-to-end test of each feature, which the full run must include. Add a line when you add a
# feature.
FEATURES = {
    "the README's story": "tests/application/test_readme_story.py",
    "the bound on lost writes": (
        "tests/application/test_failover.py::test_site_accepts_writes_again_by_itself_after_the_databases_host_dies"
    ),
    "leaving Cube": "tests/application/test_leaving.py",
    "pipelines": "tests/application/test_pipeline.py",
    "trying Cube on one machine": "tests/e2e/test_dev.py",
    "the documentation's examples": "tests/e2e/jobs/test_examples_run.py",
    "backups": (
        "tests/e2e/jobs/test_volume_backup.py::test_restore_brings_back_what_the_before_command_wrote"
    ),
    "testing a backup": (
        "tests/faults/data/test_verify.py::test_copy_passes_without_reaching_anybody_and_is_deleted"
    ),
    "systemd": "tests/faults/test_systemd.py",
    "parity with Docker Compose": "tests/faults/test_compose_differential.py",
    "releases beside Docker Compose": "tests/faults/releases/test_real_releases.py",
    "keeping data": (
        "tests/e2e/jobs/test_anonymous_volumes.py::test_upgrade_keeps_the_volume_of_a_running_task"
    ),
    "missing data": (
        "tests/e2e/jobs/test_missing_data.py::test_spool_restarts_when_it_is_empty_but_not_after_it_was_replaced"
    ),
    "import and export": (
        "tests/e2e/jobs/test_volume_archives.py::test_imported_directory_reaches_the_job_and_is_exported_unchanged"
    ),
    "taking over Docker Compose's data": (
        "tests/faults/data/test_compose_takeover.py::test_every_kind_of_volume_is_taken_over_on_its_host_and_later_purged"
    ),
    "large directories": (
        "tests/e2e/jobs/test_large_projects.py::test_large_directories_are_sent_once_and_follow_edits_and_rollbacks"
    ),
    "standbys and failover": "tests/faults/data/test_volume_failovers.py",
    "protected projects": "tests/faults/data/test_project_rounds.py",
    "a host's death during a deploy": "tests/faults/data/test_deploy_power_cuts.py",
    "PostgreSQL's standby": (
        "tests/faults/data/test_postgres_standby.py"
        "::test_no_commit_is_lost_when_the_homes_plug_is_pulled_after_a_minor_update"
    ),
    "major upgrades of PostgreSQL": (
        "tests/faults/data/test_postgres_upgrade.py::test_upgrade_keeps_everything_and_one_command_goes_back"
    ),
    "torn images": (
        "tests/contract/docker/test_docker_torn_images.py"
        "::test_images_that_were_pulled_just_before_a_power_cut_are_pulled_again"
    ),
    "running the build that was deployed": (
        "tests/e2e/jobs/test_deploys.py::test_image_changes_only_through_a_deploy_that_built_it_or_a_push"
    ),
    "keeping an external image": "tests/faults/test_external_images.py",
    "changed passwords": "tests/e2e/jobs/test_database_passwords.py",
    "building images": "tests/faults/test_own_images.py::test_image_built_from_source_runs_on_every_host",
    "the single file": (
        "tests/e2e/test_onefile.py::test_single_file_runs_processes_and_containers_on_host_without_python"
    ),
    "notifications": (
        "tests/e2e/test_notifications.py::test_dead_leader_and_lost_quorum_are_each_reported_once"
    ),
    "the network between tasks": (
        "tests/faults/test_network_between_tasks.py::test_unpublished_port_in_the_task_network_is_forwarded_through_every_host"
    ),
    "resetting connections": (
        "tests/network/test_dead_hosts.py::test_silent_clients_of_a_dead_host_are_reset_whichever_address_they_used"
    ),
    "the forecast and alarms": (
        "tests/simulation/test_simulation.py::test_simulated_outages_are_forecast_and_reported"
    ),
    "sites and certificates": (
        "tests/faults/traffic/test_certified_sites.py::test_ingress_proxy_on_every_node_presents_a_trusted_acme_certificate"
    ),
    "sites that outlive a host": (
        "tests/faults/traffic/test_silent_host.py::test_site_answers_by_dns_and_floating_address_after_the_leader_goes_silent"
    ),
    "upgrades": (
        "tests/e2e/test_rolling_upgrade.py::test_rolling_upgrade_loses_no_writes_and_restarts_no_tasks"
    ),
    "moving volumes": (
        "tests/e2e/jobs/test_volume_move.py::test_task_keeps_its_last_write_when_its_volume_moves"
    ),
    "rollouts": "tests/e2e/jobs/test_rollouts.py::test_no_request_fails_during_rolling_update_under_load",
    "finishing requests before a stop": (
        "tests/faults/traffic/test_sites.py::test_slow_requests_finish_before_a_server_that_exits_at_once_is_replaced"
    ),
    "autoscaling": "tests/e2e/test_autoscaling.py",
    "the dashboard": "tests/e2e/test_dashboard_live.py",
    "one-off commands": (
        "tests/e2e/jobs/test_one_offs.py::test_container_has_the_groups_surroundings_and_never_outlives_its_client"
    ),
    "secrets and purging": (
        "tests/e2e/jobs/test_compose.py::test_purge_of_a_running_job_deletes_its_volume_and_secret"
    ),
    "previews": (
        "tests/e2e/jobs/test_volume_owners.py::test_preview_gives_way_and_cannot_delete_an_older_volume"
    ),
    "exec, cp and logs": "tests/e2e/jobs/test_remote_task_access.py",
    "cron": "tests/e2e/jobs/test_cron.py::test_running_cron_job_continues_when_the_leader_dies",
    "a service's schedule": (
        "tests/e2e/jobs/test_cron.py::test_scheduled_service_uses_its_project_and_outlasts_a_deploy"
    ),
    "tokens and roles": (
        "tests/e2e/trust/test_trust.py::test_secure_cluster_authenticates_users_and_enforces_roles"
    ),
    "logins through SSH": (
        "tests/e2e/trust/test_login_through_ssh.py::test_every_kind_of_connection_works_through_one_ssh_login"
    ),
    "the security promises": (
        "tests/faults/traffic/test_sites.py::test_stranger_reaches_only_what_the_file_exposes_while_a_login_is_added"
    ),
    "key rotation": (
        "tests/e2e/trust/test_stolen_node.py::test_all_keys_are_replaced_when_compromised_node_is_removed"
    ),
    "disaster recovery": (
        "tests/e2e/test_raft_operations.py::test_secure_cluster_can_be_recovered_and_restored_from_backup"
    ),
    "monitoring": "tests/e2e/test_monitoring.py",
    "the simulator": (
        "tests/simulation/test_simulation.py::test_simulated_moves_drains_and_restores_lose_no_write"
    ),
}
# The gate has time only for these features, and for the contracts that keep the fakes true.
_GATE_FEATURES = (
    "PostgreSQL's standby",
    "standbys and failover",
    "the security promises",
    "building images",
    "backups",
    "rollouts",
    "secrets and purging",
    "tokens and roles",
    "the dashboard",
    "the simulator",
)
_GATE_CONTRACTS = (
    "tests/contract/docker/test_docker_driver_contract.py",
    "tests/contract/raft/test_log_contract.py",
    "tests/contract/images/test_blob_store.py",
    *(path for path in _files("tests/contract") if Path(path).parent.name == "contract"),
)


def _account_dependent_unit_tests() -> list[str]:
    """Return the files of unit tests that can skip, or that behave differently as root."""
    signs = re.compile(rb"pytest\.skip|mark\.(skipif|root|needs)|gete?uid|support\.ipv6")
    return [
        path for path in _files(*UNIT_FOLDERS) if signs.search((TESTS.parent / path).read_bytes())
    ]


def _ci_suite(summary: str, *paths: str) -> Suite:
    """Return a suite for .ci/run, which has already run the unit tests on a bare system."""
    options = ("--no-skips", "--early-failures", "-m", "not campaign and not variation")
    paths = tuple(dict.fromkeys((*paths, *_account_dependent_unit_tests())))
    return replace(ALL, summary=summary, paths=paths, options=options)


CI = {
    "slow": replace(
        QUICK,
        summary="the tests that need no tools, but are too slow for the quick suite",
        paths=(
            "tests/e2e/test_walkthroughs.py::test_cli_can_inspect_and_scale_the_example_job_through_any_node",
            *_SLOW_FILES,
        ),
    ),
    "gate": _ci_suite(
        "the main features and contracts",
        *(FEATURES[name] for name in _GATE_FEATURES),
        *_GATE_CONTRACTS,
    ),
    "full": _ci_suite(
        "every test that the bare system did not cover, except the variations",
        *(
            path
            for path in ALL.paths
            if path in _LONG_PROPERTIES or not path.startswith(UNIT_FOLDERS)
        ),
    ),
    "old-engine": replace(
        _ci_suite("the contracts that depend on the engine, on the installed one"),
        paths=(
            *(path for path in _files("tests/contract") if "/test_docker_" in path),
            "tests/contract/docker/test_toolbox.py",
            "tests/contract/images/test_registry_tools.py",
            "tests/contract/test_reaping.py",
            "tests/contract/volumes/test_standby_image_copies.py",
        ),
        environment={"CUBE_TEST_ENGINE": "installed"},
    ),
}

CAMPAIGNS = {
    "variations": replace(
        ALL,
        summary="the tests with real agents that the full run has no time for",
        paths=tuple(path for path in ALL.paths if not path.startswith(UNIT_FOLDERS)),
        options=("--early-failures", "-m", "variation"),
    ),
    "planted-bugs": Suite(
        "a search for each bug planted in the cluster simulator and in the Raft simulation",
        ("tests/simulation", "tests/raft/test_raft_simulation.py"),
        options=("-m", "campaign", "--dist=load"),
    ),
    "properties": Suite(
        "the property tests with new seeds and 25 times as many examples",
        ("tests/property", "tests/unit", "tests/faults/test_lincheck.py"),
        options=("--timeout=3600",),
        environment={"CUBE_TEST_EXAMPLES": "5", "CUBE_TEST_SEEDS": "random"},
    ),
}
