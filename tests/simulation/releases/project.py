"""One release of the project `shop`, and its compose file.

The application's image has one program, `shop`, which behaves as its `App` says:

- `shop serve` listens on PORT. It answers a visitor with its release, after a query over a
  connection that it keeps until the database closes it. It works with any newer schema.
- `shop check PORT` succeeds if something answers on that port. It does not use the database.
- `shop migrate` brings the database to the application's schema, and fails if it cannot log in.
- `shop collectstatic` replaces the files in STATIC with the application's.
- `shop hook` fails if it cannot log in to the database, and changes nothing.
"""

import dataclasses
import enum
from typing import Any, NamedTuple

NAME = "shop"
SITE = "shop.example.com"
PORT = 8000
PGDATA = "/var/lib/postgresql/data"
UPLOADS = "/uploads"
STATIC = "/static"
CHECK_RETRIES = 3
DEADLINE_S = 40
UPGRADE_S = 70  # see Build.UPGRADES_SLOWLY


class Build(enum.Enum):
    """The kinds of build. A repair is a row in the database with the build's number."""

    GOOD = "a good build"
    CRASHES = "a build that crashes"
    NEVER_ANSWERS = "a build that never answers"
    # Until it has once finished, `serve` writes to UPLOADS for UPGRADE_S before it listens.
    UPGRADES_SLOWLY = "a build that upgrades its uploads slowly"
    MIGRATION_NEEDS_REPAIR = "a build whose migration fails until the data is repaired"
    HOOK_NEEDS_REPAIR = "a build whose hook fails until the data is repaired"


@dataclasses.dataclass(frozen=True)
class App:
    """The source code of the application, from which its image is built."""

    number: int = 1
    schema: int = 1
    build: Build = Build.GOOD
    refuses_newer_schema: bool = False  # its migration does, as those of Alembic and Flyway do


class Images(NamedTuple):
    app: str = "acme/shop"
    database: str = "postgres:17"
    files: str = "nginx:1"  # serves STATIC


IMAGES = Images()


@dataclasses.dataclass(frozen=True, kw_only=True)
class Release:
    """One commit of the project: the application and its compose file."""

    app: App = App()
    is_built: bool = True  # otherwise each build has a tag of its own in a registry
    is_protected: bool = False
    replicas: int = 1
    order: str = ""
    has_uploads: bool = False
    has_static_files: bool = False
    has_hook: bool = False
    check_port: int | None = PORT  # any other port is a typo; None means no health check
    check_interval_s: int = 2
    log_level: str = "info"  # a variable of the application
    time_zone: str = "UTC"  # a variable of the database
    password: str = "first-password"
    pulls_always: bool = False  # the database's pull_policy

    @property
    def has_typo(self) -> bool:
        return self.check_port not in (PORT, None)

    def app_image(self, images: Images = IMAGES) -> str:
        return images.app if self.is_built else f"{images.app}:{self.app.number}"

    def compose(self, images: Images = IMAGES) -> dict[str, Any]:
        """Return the compose file, which Docker Compose accepts too."""
        services = {
            "db": self._database(images),
            "migrate": self._program("migrate", images) | _after("service_healthy", "db"),
            "web": self._web(images),
        }
        volumes = ["tables", *["uploads"] * self.has_uploads]
        if self.has_static_files:
            volumes.append("static")
            services["collectstatic"] = self._program("collectstatic", images)
            services["collectstatic"]["volumes"] = [f"static:{STATIC}"]
            services["files"] = {
                "image": images.files,
                "restart": "always",
                "volumes": [f"static:{STATIC}:ro"],
            }
        for service in services.values():
            service.setdefault("x-cube", {})["update"] = {"deadline": f"{DEADLINE_S}s"}
        line = {"x-cube": {"max_loss": "60s"}} if self.is_protected else {}
        declared: dict[str, Any] = {name: {} for name in volumes}
        return {"name": NAME, **line, "services": services, "volumes": declared}

    def _database(self, images: Images) -> dict[str, Any]:
        return {
            "image": images.database,
            **({"pull_policy": "always"} if self.pulls_always else {}),
            "restart": "always",
            "environment": {"POSTGRES_PASSWORD": self.password, "TZ": self.time_zone},
            "volumes": [f"tables:{PGDATA}"],
            "healthcheck": {
                "test": ["CMD", "pg_isready", "-h", "127.0.0.1"],
                "interval": "2s",
                "start_period": "30s",
            },
        }

    def _program(self, command: str, images: Images) -> dict[str, Any]:
        return {
            "image": self.app_image(images),
            **({"build": "."} if self.is_built else {}),
            "command": ["shop", command],
            "restart": "always" if command == "serve" else "no",
            "environment": {
                "DATABASE_URL": f"postgres://postgres:{self.password}@db/postgres",
                "LOG_LEVEL": self.log_level,
            },
        }

    def _web(self, images: Images) -> dict[str, Any]:
        one_shots = ["migrate", *["collectstatic"] * self.has_static_files]
        web = self._program("serve", images) | _after("service_completed_successfully", *one_shots)
        web["expose"] = [str(PORT)]
        web["deploy"] = {"replicas": self.replicas}
        web["x-cube"] = {"ingress": SITE}
        if self.order:
            web["deploy"]["update_config"] = {"order": self.order}
        if self.has_uploads:
            web["volumes"] = [f"uploads:{UPLOADS}"]
        if self.has_hook:
            web["pre_start"] = [{"command": ["shop", "hook"]}]
        if self.check_port is not None:
            web["healthcheck"] = {
                "test": ["CMD", "shop", "check", str(self.check_port)],
                "interval": f"{self.check_interval_s}s",
                "retries": CHECK_RETRIES,
            }
        return web


def _after(condition: str, *services: str) -> dict[str, Any]:
    return {"depends_on": {name: {"condition": condition} for name in services}}
