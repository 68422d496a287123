"""Tests for the secrets and configs of a compose file.

`cube run` stores these values in the cluster. `cube plan` and `cube job convert` only report which
values would be stored.
"""

from pathlib import Path

import pytest

from tests.fakes.served import Served, served
from tests.support.command_line import cube

TEXT = """
name: shop
services:
  app:
    image: busybox
    configs: [{ source: settings, target: /etc/settings.yaml }]
    secrets: [password]
configs: { settings: { file: ./settings.yaml } }
secrets: { password: { file: ./password } }
"""


def project(tmp_path: Path) -> str:
    (tmp_path / "settings.yaml").write_text("a: 1\n")
    (tmp_path / "password").write_text("canary")
    (tmp_path / "compose.yaml").write_text(TEXT)
    return str(tmp_path / "compose.yaml")


def newest(api: Served, key: str) -> int:
    return api.world.state.stored[key].newest.version


async def test_changing_both_a_config_and_the_compose_file_creates_only_one_new_job_version(
    tmp_path: Path,
) -> None:
    file = project(tmp_path)
    async with served() as api:
        code, _, err = await cube(api, "run", "--detach", file)
        assert code == 0, err
        assert "stored config shop_settings v1, secret shop_password v1\n" in err
        assert "canary" not in err

        code, _, err = await cube(api, "run", "--detach", file)
        assert (code, "stored" in err) == (0, False), "what is unchanged is not stored again"
        assert "shop v1 is unchanged" in err

        (tmp_path / "settings.yaml").write_text("a: 2\n")
        (tmp_path / "compose.yaml").write_text(TEXT.replace("image: busybox", "image: other"))
        _, _, err = await cube(api, "run", "--detach", file)
        assert "stored config shop_settings v2\n" in err
        job = api.world.state.job_named("shop")
        assert job is not None
        assert job.version == 2, "the new value and the new image come in one version"
        assert job.versions[-1].uses == {"config/shop_settings": 2, "secret/shop_password": 1}

        (tmp_path / "password").write_text("canary2")
        _, _, err = await cube(api, "run", "--detach", file)
        assert "shop v3 submitted" in err, "a changed file alone is a new version"


async def test_changed_config_is_rolled_out_to_other_jobs_after_confirmation(
    tmp_path: Path,
) -> None:
    file = project(tmp_path)
    async with served() as api:
        await cube(api, "run", "--detach", file)
        other = tmp_path / "other.toml"
        other.write_text(
            'name = "other"\ntype = "service"\n[groups.a]\nimage = "x"\n'
            'mounts = [ { type = "config", source = "shop_settings", target = "/a" } ]\n'
        )
        code, _, err = await cube(api, "run", "--detach", str(other))
        assert code == 0, err
        (tmp_path / "settings.yaml").write_text("a: 2\n")
        code, _, err = await cube(api, "run", "--detach", file)
        assert (code, "config shop_settings v1 is also used by other" in err) == (2, True)
        _, _, err = await cube(api, "run", "--detach", "--yes", file)
        assert "rolling them out to other too" in err


async def test_plan_command_shows_changed_config_without_storing_it(tmp_path: Path) -> None:
    file = project(tmp_path)
    async with served() as api:
        before = api.world.state
        code, out, err = await cube(api, "plan", file)
        assert (code, "project shop is new:" in out) == (1, True), err
        assert "cube run would store config shop_settings, secret shop_password\n" in err
        assert api.world.state is before

        await cube(api, "run", "--detach", file)
        code, out, err = await cube(api, "plan", file)
        assert "would store" not in err
        assert "already matches the file" in out
        assert "if the value has changed" not in err

        (tmp_path / "settings.yaml").write_text("a: 2\n")
        code, out, err = await cube(api, "plan", file)
        assert code == 1
        assert "configs.shop_settings  1 → 2" in out
        assert newest(api, "config/shop_settings") == 1


async def test_convert_and_validate_commands_explain_how_to_store_secrets_and_configs(
    tmp_path: Path,
) -> None:
    file = project(tmp_path)
    async with served() as api:
        for command in ("convert", "validate"):
            code, _, err = await cube(api, "job", command, file)
            assert code == 0
            assert f"cube run {file} stores 2 values first" in err
            assert "  cube config set shop_settings ./settings.yaml\n" in err
            assert "canary" not in err
        assert not api.world.state.stored


async def test_changed_config_is_not_stored_when_the_job_is_rejected(tmp_path: Path) -> None:
    file = project(tmp_path)
    async with served() as api:
        await cube(api, "run", "--detach", file)
        (tmp_path / "settings.yaml").write_text("a: 2\n")
        code, _, err = await cube(api, "run", "--detach", "--check-version", "7", file)
        assert code == 5, err
        job = api.world.state.job_named("shop")
        assert job is not None and job.version == 1
        assert newest(api, "config/shop_settings") == 1


@pytest.mark.parametrize(
    ("kind", "name"), [("secret", "shop_password"), ("config", "shop_settings")]
)
@pytest.mark.parametrize("is_removed", [False, True])
async def test_run_command_asks_before_overwriting_a_manually_set_secret_or_config(
    tmp_path: Path, kind: str, name: str, is_removed: bool
) -> None:
    file = project(tmp_path)
    async with served() as api:
        await cube(api, "run", "--detach", file)
        await cube(api, kind, "set", name, stdin="rotated")
        if is_removed:
            await cube(api, "rm", "--yes", "--detach", "shop")
        before = api.world.state
        code, _, err = await cube(api, "plan", file)
        assert (code, f"{kind} {name} v2 was set manually" in err) == (1, True)
        code, _, err = await cube(api, "run", "--detach", file)
        assert (code, f"{kind} {name} v2 was set manually" in err) == (2, True)
        assert api.world.state is before
        assert (await cube(api, "run", "--detach", "--yes", file)).code == 0
        assert newest(api, f"{kind}/{name}") == 3


async def test_run_command_does_not_prompt_when_secret_file_equals_the_manually_set_secret(
    tmp_path: Path,
) -> None:
    file = project(tmp_path)
    async with served() as api:
        await cube(api, "secret", "set", "shop_password", stdin="canary")
        assert (await cube(api, "run", "--detach", file)).code == 0
        (tmp_path / "password").write_text("newer")
        code, out, _ = await cube(api, "plan", file)
        assert (code, "secrets.shop_password  1 → 2" in out) == (1, True)
        assert (await cube(api, "run", "--detach", file)).code == 0


async def test_plan_command_lists_changed_environment_variables(tmp_path: Path) -> None:
    file = Path(project(tmp_path))
    async with served() as api:
        await cube(api, "run", "--detach", file)
        file.write_text(TEXT.replace("busybox", "busybox\n    environment: { RELEASE: 2 }"))
        assert "+ services.app.environment.RELEASE  2" in (await cube(api, "plan", file)).out
