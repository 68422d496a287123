"""The compose files of the project `shop`, and of another project that mounts its uploads."""

import dataclasses
from typing import Any

from tests.simulation.postgres_servers import PGDATA

MAX_LOSS_S = 60
MYSQL_DATA = "/var/lib/mysql"  # the VOLUME of MariaDB's image
# The ledger knows each kind of data by the path at which it is mounted, whatever Cube calls it.
DATA_AT = {PGDATA: "tables", MYSQL_DATA: "forum", "/uploads": "uploads", "/dumps": "dumps"}
DATABASES = ("tables", "forum")
BUILT_IMAGE = "acme/shop"  # the name of every release, if the project builds them
STAGING = "staging"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Project:
    """One revision of the shop's file. Each release of the application has a migration."""

    revision: int = 0
    release: int = 1
    major: int = 15
    workers: int = 1
    has_line: bool = True
    has_dumps: bool = False  # PostgreSQL has a second volume
    names_forum: bool = True  # otherwise MariaDB uses its image's VOLUME
    backs_up_uploads: bool = True
    is_built: bool = False  # otherwise each release has a tag in an external registry
    is_manual: bool = False
    has_own_leases: bool = False  # the services with data stop whenever their host is cut off

    def compose(self) -> dict[str, Any]:
        image = (
            {"image": BUILT_IMAGE, "build": "."}
            if self.is_built
            else {"image": f"shop:{self.release}"}
        )
        application = {**image, "restart": "always"}
        migrated = {"migrate": {"condition": "service_completed_successfully"}}
        uploads = ["uploads:/uploads"]
        volumes: dict[str, Any] = {"tables": {"name": "shop_tables"}, "uploads": {}}
        services: dict[str, Any] = {
            "db": {
                "image": f"postgres:{self.major}",
                "restart": "always",
                "environment": {"POSTGRES_PASSWORD": "change-me"},
                "volumes": [f"tables:{PGDATA}"],
            },
            "forum": {"image": "mariadb:11", "restart": "always"},
            "migrate": {**application, "restart": "no", "depends_on": ["db", "forum"]},
            "web": {**application, "volumes": uploads, "depends_on": migrated},
            "worker": {**application, "deploy": {"replicas": self.workers}, "depends_on": migrated},
            "clean": {
                **image,
                # This shows which revision Cube runs, and restarts nothing when it changes.
                "command": ["clean", f"revision-{self.revision}"],
                "volumes": uploads,
                "x-cube": {"cron": {"schedule": "0 3 * * *"}},
            },
        }
        if self.has_dumps:
            services["db"]["volumes"].append("dumps:/dumps")
            volumes["dumps"] = {}
        if self.names_forum:
            services["forum"]["volumes"] = [f"forum:{MYSQL_DATA}"]
            volumes["forum"] = {}
        if not self.backs_up_uploads:
            volumes["uploads"] = {"x-cube": {"backup": "off"}}
        for name in ("db", "forum", "web") if self.has_own_leases else ():
            services[name]["x-cube"] = {"on_partition": "stop"}
        line = {"x-cube": {"max_loss": f"{MAX_LOSS_S}s"}} if self.has_line else {}
        if self.is_manual:
            line["x-cube"]["failover"] = "manual"
        return {"name": "shop", **line, "services": services, "volumes": volumes}

    def staging(self) -> dict[str, Any]:
        """Return the part of the file that needs no data."""
        worker = self.compose()["services"]["worker"] | {"depends_on": []}
        return {"name": STAGING, "services": {"worker": worker}}

    @property
    def data(self) -> list[str]:
        return [name for name in DATA_AT.values() if name != "dumps" or self.has_dumps]


GUEST: dict[str, Any] = {
    "name": "report",
    "services": {
        "nightly": {
            "image": "report:1",
            "volumes": ["uploads:/uploads"],
            "x-cube": {"cron": {"schedule": "0 4 * * *"}},
        }
    },
    "volumes": {"uploads": {"external": True, "name": "shop_uploads"}},
}
