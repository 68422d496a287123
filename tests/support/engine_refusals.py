"""Container settings that every Docker engine rejects, regardless of its host.

Each case has two forms: job file lines that Cube's validation must reject, and the equivalent
Docker Engine API request. The API is used because Docker's CLI rewrites some of these settings
before the engine sees them.
"""

from typing import Any

Body = dict[str, Any]


def _host(**options: Any) -> Body:
    return {"HostConfig": options}


def _mounts(*targets: str) -> Body:
    return _host(Mounts=[{"Type": "tmpfs", "Target": target} for target in targets])


# Each case is (job file lines for the group, error path, part of the error message, request body).
REFUSED: list[tuple[str, str, str, Body]] = [
    (
        'mounts = [{ type = "volume", source = "w", target = "/d" }]',
        "mounts[0].source", "2 to 128 characters",
        _host(Mounts=[{"Type": "volume", "Source": "w", "Target": "/d"}]),
    ),
    *[
        (
            f'mounts = [{{ type = "tmpfs", target = "/d" }}, {{ type = "tmpfs", target = "{same}" }}]',
            "mounts[1].target", "already has a mount", _mounts("/d", same),
        )
        for same in ("/d", "/d/", "//d", "/./d/.")
    ],
    *[
        (f'mounts = [{{ type = "tmpfs", target = "{root}" }}]', "mounts[0].target", "cannot be /",
         _mounts(root))
        for root in ("/", "//", "/.")
    ],
    *[
        (f'docker.extra_hosts = ["db:{address}"]', "docker.extra_hosts[0]", "not an IP address",
         _host(ExtraHosts=[f"db:{address}"]))
        for address in ("not-an-address", "10.0.1", "10.0.0.1/24", "10.0.0.256")
    ],
    ('docker.cap_add = ["CHOWN", "NET_ADMNI"]', "docker.cap_add[1]", "did you mean `NET_ADMIN`?",
     _host(CapAdd=["NET_ADMNI"])),
    ('docker.cap_drop = ["NOPE"]', "docker.cap_drop[0]", "not a capability", _host(CapDrop=["NOPE"])),
    *[
        (f'docker.security_opt = ["{word}"]', "docker.security_opt[0]", "no-new-privileges",
         _host(SecurityOpt=[word]))
        for word in ("", "nonsense", "no-new-privileges:maybe", "systempaths=masked", "a=b")
    ],
    ('docker.network_mode = "container:"', "docker.network_mode", "not accepted",
     _host(NetworkMode="container:")),
    ('docker = { uts = "host", hostname = "a" }', "docker.hostname", 'conflicts with uts = "host"',
     {"Hostname": "a", **_host(UTSMode="host")}),
    ('image = "Nginx"', "image", "lower case", {"Image": "Nginx"}),
    ('image = "busybox:"', "image", "not accepted", {"Image": "busybox:"}),
    ('image = "busybox@sha256:abc"', "image", "not accepted", {"Image": "busybox@sha256:abc"}),
]  # fmt: skip

# The engine rejects these cases only when the container starts. The format is the same as above.
REFUSED_AT_START: list[tuple[str, str, str, Body]] = [
    (f'docker.hostname = "{"a" * 65}"', "docker.hostname", "at most 64", {"Hostname": "a" * 65}),
    ('user = "2147483648"', "user", "2147483647", {"User": "2147483648"}),
    ('docker.group_add = ["2147483648"]', "docker.group_add[0]", "2147483647",
     _host(GroupAdd=["2147483648"])),
]  # fmt: skip

# Similar settings that both Cube and the engine accept.
ACCEPTED: list[tuple[str, Body]] = [
    ('docker.extra_hosts = ["db:host-gateway", "a_b:::1"]',
     _host(ExtraHosts=["db:host-gateway", "a_b:::1"])),
    ('docker.security_opt = ["no-new-privileges=false", "label=disable"]',
     _host(SecurityOpt=["no-new-privileges=false", "label=disable"])),
    ('mounts = [{ type = "tmpfs", target = "/d" }, { type = "tmpfs", target = "/d/e" }]',
     _mounts("/d", "/d/e")),
    ('stop_signal = "SIGRTMIN+3"', {"StopSignal": "SIGRTMIN+3"}),
    ('stop_signal = 50', {"StopSignal": "SIGRTMAX-14"}),
    ('stop_signal = "33"', {"StopSignal": "33"}),
]  # fmt: skip
