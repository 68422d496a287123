"""Job files that each contain one mistake, with the expected error path and message."""

ROOT = 'type = "service"\n[groups.g]\nimage = "i"\n'
GROUP = 'name = "j"\ntype = "service"\n[groups.g]\nimage = "i"\n'
PORT = GROUP + "ports.http.target = 80\n"
LEASED = GROUP + 'on_partition = "stop"\n'
CHECK = PORT + "[[groups.g.checks]]\n"
MOUNT = GROUP + "[[groups.g.mounts]]\n"
PLACE = GROUP + "[groups.g.placement]\n"
PROCESS = 'name = "j"\ntype = "service"\n[groups.g]\ndriver = "process"\n'

TRUE = 'driver = "process"\ncommand = ["true"]\n'
CONSTRAINT = '{ attribute = "node.os", value = "x" }, '
HEAD = 'name = "j"\ntype = "service"\n'

# Each case is (file text, path of the expected error, text expected in the error's message or
# hint).
ONE_ERROR = [
    # -- the file as a whole
    ("name = ", "(file)", "line 1, column 8"),
    ("a = 1\na = 2", "(file)", "line 2"),
    ("x = " + "[" * 5000, "(file)", "nested too deeply"),
    ("x = " + "9" * 5000, "(file)", "out of range"),
    (".".join("a" * 40) + " = 1", "(file)", "dotted key"),
    # -- the job
    (HEAD + "".join(f"[groups.g{n}]\n{TRUE}count = 60000\n" for n in range(2)), "groups", "120000"),
    (
        HEAD
        + "".join(
            f"[groups.g{n}]\n{TRUE}placement.constraints = [{CONSTRAINT * 50}]\n" for n in range(3)
        ),
        "groups",
        "150 constraints and affinities in total",
    ),
    (ROOT, "name", "is required"),
    ('name = ""\n' + ROOT, "name", "must not be empty"),
    ('name = "../etc"\n' + ROOT, "name", "a-z, 0-9 and -"),
    ('name = "a.b"\n' + ROOT, "name", "not accepted"),
    ('name = "-a"\n' + ROOT, "name", "not accepted"),
    ('name = "a\\n"\n' + ROOT, "name", "control character"),
    (f'name = "{"a" * 64}"\n' + ROOT, "name", "not accepted"),
    ("name = 3\n" + ROOT, "name", "must be text, not a number"),
    ('name = "j"\n[groups.g]\nimage = "i"', "type", "service, batch, system, cron"),
    ('name = "j"\ntype = "servce"\n[groups.g]\nimage = "i"', "type", "did you mean `service`?"),
    ('name = "j"\ntype = "service"', "groups", "at least one"),
    ('name = "j"\ntype = "service"\ngroups = {}', "groups", "at least one"),
    ('name = "j"\ntype = "service"\ngroups = []', "groups", "must be a table, not a list"),
    ("priority = 0\n" + GROUP, "priority", "between 1 and 100"),
    ("priority = true\n" + GROUP, "priority", "whole number, not true or false"),
    ("priority = 50.5\n" + GROUP, "priority", "whole number, not 50.5"),
    ("priority = 0x" + "f" * 5000 + "\n" + GROUP, "priority", "very large number"),
    ("prioritty = 1\n" + GROUP, "prioritty", "did you mean `priority`?"),
    ("meta.x = 1979-05-27\n" + GROUP, "meta.x", "not a date"),
    # -- cron
    ('cron.schedule = "* * * * *"\n' + GROUP, "cron", 'only to jobs of type "cron"'),
    (GROUP.replace("service", "cron"), "cron", "is required"),
    *[
        (f'cron.schedule = "{schedule}"\n' + GROUP.replace("service", "cron"), "cron.schedule", why)
        for schedule, why in [
            ("* * * *", "4 fields"),
            ("* * * * * *", "6 fields"),
            ("61 * * * *", 'invalid minute "61"'),
            ("0 24 * * *", 'invalid hour "24"'),
            ("0 0 1L,2 * *", 'invalid day of the month "1L,2"'),
            ("0 0 1 JANUARY *", 'invalid month "JANUARY"'),
            ("* * * * 5L/2", 'invalid day of the week "5L/2"'),
            ("0 0 30 2 *", "that date does not exist"),
            ("nightly", "1 fields, not 5 write minute, hour, day, month and weekday"),
            ("", "must not be empty"),
        ]
    ],
    *[
        (
            f'cron = {{ schedule = "* * * * *", timezone = "{zone}" }}\n'
            + GROUP.replace("service", "cron"),
            "cron.timezone",
            words,
        )
        for zone, words in [
            ("Mars/Olympus", "known time zone write a name such as UTC"),
            ("../../etc/passwd", "not a known time zone"),
            ("America", "not a known time zone"),
            ("/etc/localtime", "not a known time zone"),
            ("", "not a known time zone"),
            ("Europe/Belin", "did you mean `Europe/Berlin`?"),
            ("berlin", "did you mean `Europe/Berlin`?"),
        ]
    ],
    (
        'cron = { schedule = "* * * * *", overlap = "never" }\n' + GROUP.replace("service", "cron"),
        "cron.overlap",
        "allow, forbid, replace",
    ),
    (
        'cron = { schedule = "* * * * *", overlap = "allow" }\n'
        + GROUP.replace("service", "cron")
        + "at_most_one = true",
        "groups.g.at_most_one",
        'conflicts with cron.overlap = "allow"',
    ),
    (
        'cron = { schedule = "* * * * *", time_zone = "UTC" }\n' + GROUP.replace("service", "cron"),
        "cron.time_zone",
        "did you mean `timezone`?",
    ),
    # -- the group
    (GROUP.replace("groups.g", "groups.G"), "groups.G", "not a valid group name"),
    (GROUP + "count = -1", "groups.g.count", "between 0 and 100000"),
    (GROUP + "count = 100001", "groups.g.count", "between 0 and 100000"),
    (GROUP + "replicas = 3", "groups.g.replicas", "did you mean `count`?"),
    (GROUP + 'memory = "1GiB"', "groups.g.memory", "`resources.memory`"),
    (GROUP + "zzz = 1", "groups.g.zzz", "accepted: count, driver"),
    (GROUP + '"a\\u0000b.c" = 1', 'groups.g."a\ufffdb.c"', "unknown key"),
    (GROUP.replace("service", "system") + "count = 2", "groups.g.count", "every node"),
    (GROUP + "everywhere = true\ncount = 2", "groups.g.count", "every node"),
    (GROUP + "everywhere = true\nat_most_one = true", "groups.g.at_most_one", "every node"),
    (GROUP.replace("service", "batch") + "everywhere = true", "groups.g.everywhere", "no effect"),
    (GROUP + "global = true", "groups.g.global", "everywhere"),
    (
        GROUP
        + 'everywhere = true\nmounts = [{ type = "volume", source = "vv", target = "/v", shared = true }]',
        "groups.g.mounts[0].shared",
        "its own volume",
    ),
    (GROUP + 'driver = "fake"', "groups.g.driver", "docker, process"),
    (GROUP.replace('image = "i"', ""), "groups.g.image", "is required by the docker driver"),
    (GROUP.replace('image = "i"', 'command = ["x"]'), "groups.g.image", 'driver = "process"'),
    (GROUP.replace('"i"', '"a b"'), "groups.g.image", "nginx:1.27"),
    (PROCESS, "groups.g.command", "is required by the process driver"),
    (PROCESS + "command = []", "groups.g.command", "is required"),
    (PROCESS + 'command = [""]', "groups.g.command", "is required"),
    (PROCESS + 'command = "sh -c x"', "groups.g.command", "list of strings"),
    (PROCESS + 'command = ["a", 1]', "groups.g.command[1]", "must be text, not a number"),
    (PROCESS + 'command = ["a\\u0000"]', "groups.g.command[0]", "NUL"),
    (PROCESS + 'command = ["a"]\nimage = "i"', "groups.g.image", "not an image"),
    (PROCESS + 'command = ["a"]\nentrypoint = ["i"]', "groups.g.entrypoint", "requires an image"),
    (PROCESS + 'command = ["a"]\ndocker.init = true', "groups.g.docker", "process driver"),
    (
        PROCESS + 'command = ["a"]\ndocker.ulimits = { nofile = 1 }',
        "groups.g.docker",
        "move ulimits from the docker table",
    ),
    (
        PROCESS + 'command = ["a"]\nmounts = [ { type = "tmpfs", target = "/x" } ]',
        "groups.g.mounts[0].type",
        'set driver = "docker"',
    ),
    (GROUP + 'env = { "A=B" = "x" }', 'groups.g.env."A=B"', "not a valid variable name"),
    (GROUP + 'env = { "" = "x" }', 'groups.g.env.""', "not a valid variable name"),
    (GROUP + 'env = { A = "\\u0000" }', "groups.g.env.A", "NUL"),
    (GROUP + "env = { A = nan }", "groups.g.env.A", "must be text"),
    (GROUP + "env = { A = [1] }", "groups.g.env.A", "must be text"),
    (GROUP + "env = { A = { secrt = 'x' } }", "groups.g.env.A.secret", "is required"),
    (
        GROUP + "docker.network_mode = 'group:h'",
        "groups.g.docker.network_mode",
        "no group named h",
    ),
    (
        GROUP + "docker.network_mode = 'group:g'",
        "groups.g.docker.network_mode",
        "cannot refer to itself",
    ),
    (
        GROUP + "docker.network_mode = 'group:h'\nports.a.target = 1\n[groups.h]\nimage = 'x'",
        "groups.g.ports",
        "shares the network of h",
    ),
    (
        GROUP + "docker.network_mode = 'group:h'\ncount = 2\n[groups.h]\nimage = 'x'",
        "groups.g.docker.network_mode",
        "has 2 tasks, but h has only 1",
    ),
    (
        GROUP + "docker.network_mode = 'group:h'\neverywhere = true\n[groups.h]\nimage = 'x'",
        "groups.g.docker.network_mode",
        "g runs on every node, but",
    ),
    (
        GROUP
        + "docker.network_mode = 'group:h'\n[groups.h]\nimage = 'x'\ndocker.network_mode = 'host'",
        "groups.g.docker.network_mode",
        "uses the host's network",
    ),
    (GROUP + "env = { A = { service = 'db' } }", "groups.g.env.A.service", "GROUP.PORT"),
    (GROUP + "env = { A = { service = 'h.80' } }", "groups.g.env.A.service", "has no group h"),
    (GROUP + "env = { A = { service = 'g.x' } }", "groups.g.env.A.service", "has no port x"),
    (GROUP + "env = { A = { service = 'a.b.80', secret = 'x' } }", "groups.g.env.A.secret", ""),
    (
        GROUP + "env = { CUBE_SERVICE_G_HOST = '' }",
        "groups.g.env.CUBE_SERVICE_G_HOST",
        "reserved for Cube",
    ),
    (GROUP + "env = { CUBE_TASK_NAME = 'x' }", "groups.g.env.CUBE_TASK_NAME", "reserved for Cube"),
    (GROUP + "env = { CUBE_FENCE = '1' }", "groups.g.env.CUBE_FENCE", "reserved for Cube"),
    (GROUP + f"env = {{ A = '{'x' * 66000}' }}", "groups.g.env.A", "65536"),
    (GROUP + 'user = "a b"', "groups.g.user", "user:group"),
    (GROUP + 'working_dir = "data"', "groups.g.working_dir", "absolute path"),
    (GROUP + 'working_dir = "/a/../b"', "groups.g.working_dir", ".."),
    (GROUP + 'working_dir = "//proc/self/fd/8"', "groups.g.working_dir", "reserved for the kernel"),
    (
        GROUP + 'mounts = [{ type = "tmpfs", target = "/proc/1" }]',
        "groups.g.mounts[0].target",
        "reserved for the kernel",
    ),
    (
        GROUP + 'mounts = [{ type = "secret", source = "s", target = "/dev/fd/8" }]',
        "groups.g.mounts[0].target",
        "reserved for the kernel",
    ),
    (GROUP + 'stop_signal = "SIGFOO"', "groups.g.stop_signal", "not a signal"),
    (GROUP + 'stop_timeout = "10 parsecs"', "groups.g.stop_timeout", "is not a duration"),
    (GROUP + "stop_timeout = inf", "groups.g.stop_timeout", "finite"),
    (GROUP + "stop_timeout = -1", "groups.g.stop_timeout", "between 0 and ten years"),
    (GROUP + "stop_timeout = 0x" + "f" * 999, "groups.g.stop_timeout", "out of range"),
    (GROUP + 'depends_on = ["a/b/c"]', "groups.g.depends_on[0]", "job/group"),
    (GROUP + 'depends_on = ["g"]', "groups.g.depends_on", "cannot refer to itself"),
    (GROUP + 'depends_on = ["j/g"]', "groups.g.depends_on", "cannot refer to itself"),
    (GROUP + 'depends_on = ["nope"]', "groups.g.depends_on", "no group named nope"),
    (
        GROUP + 'depends_on = ["cahce"]\n[groups.cache]\nimage = "i"',
        "groups.g.depends_on",
        "no group named cahce did you mean `cache`?",
    ),
    (GROUP + 'depends_on = ["o/x", "o/x"]', "groups.g.depends_on", "more than once"),
    (GROUP + "at_most_one = true\ncount = 2", "groups.g.at_most_one", "requires count = 1"),
    (
        GROUP + 'at_most_one = true\nupdate.order = "start-first"',
        "groups.g.at_most_one",
        "conflicts",
    ),
    (GROUP.replace("service", "system") + "at_most_one = true", "groups.g.at_most_one", "every"),
    (
        GROUP + 'at_most_one = true\non_partition = "keep"',
        "groups.g.on_partition",
        "conflicts with at_most_one",
    ),
    (GROUP + 'on_partition = "halt"', "groups.g.on_partition", "keep"),
    (GROUP + "on_partition = true", "groups.g.on_partition", "text"),
    (GROUP + 'lost_after = "30s"', "groups.g.lost_after", 'requires on_partition = "stop"'),
    (
        GROUP + 'on_partition = "keep"\nlost_after = "30s"',
        "groups.g.lost_after",
        'requires on_partition = "stop"',
    ),
    (LEASED + 'lost_after = "1s"', "groups.g.lost_after", "at least 2s"),
    (LEASED + 'lost_after = "0s"', "groups.g.lost_after", "at least 2s"),
    (LEASED + 'lost_after = "2h"', "groups.g.lost_after", "at most 1h"),
    (LEASED + 'lost_after = "soon"', "groups.g.lost_after", "is not a duration"),
    (LEASED + "lost_after = nan", "groups.g.lost_after", "finite"),
    (LEASED + 'lost_aftr = "5s"', "groups.g.lost_aftr", "`lost_after`"),
    # -- resources
    (GROUP + "resources.cpu = -1", "groups.g.resources.cpu", "between 0"),
    (GROUP + "resources.cpu = nan", "groups.g.resources.cpu", "between 0"),
    (GROUP + "resources = { cpu = 2, cpu_max = 1 }", "groups.g.resources.cpu_max", "less than"),
    (
        GROUP + "resources = { memory = '2GiB', memory_max = '1GiB' }",
        "groups.g.resources.memory_max",
        "1GiB is less than resources.memory = 2GiB",
    ),
    (
        GROUP + "resources = { memory = '1MiB', memory_max = '1MiB' }",
        "groups.g.resources.memory_max",
        "6MiB",
    ),
    (GROUP + "resources.memory = '12 apples'", "groups.g.resources.memory", "is not a size"),
    (GROUP + "resources.pids = 0", "groups.g.resources.pids", "between 1"),
    (GROUP + "resources.memory_mx = 1", "groups.g.resources.memory_mx", "`memory_max`"),
    # -- ports
    (GROUP + "ports.http.hst = 1\nports.http.target = 1", "groups.g.ports.http.hst", "`host`"),
    (GROUP + "ports.http.target = 65536", "groups.g.ports.http.target", "65535"),
    (GROUP + "ports.http = 80", "groups.g.ports.http", "must be a table, not a number"),
    (GROUP + "ports.http.host = 0", "groups.g.ports.http.target", "is required by the docker"),
    (GROUP + "ports.A_B.target = 1", "groups.g.ports.A_B", "not a valid port name"),
    (
        GROUP + "ports = { a = { target = 1, host = 80 }, b = { target = 2, host = 80 } }",
        "groups.g.ports.b.host",
        "80/tcp is already used by groups.g.ports.a",
    ),
    (GROUP + "ports.a = { target = 1, publish = 70000 }", "groups.g.ports.a.publish", "65535"),
    (GROUP + "ports.a.publish = 80", "groups.g.ports.a.target", "is required by the docker"),
    (
        GROUP + "ports = { a = { target = 1, publish = 80 }, b = { target = 2, publish = 80 } }",
        "groups.g.ports.b.publish",
        "80/tcp is already used by groups.g.ports.a",
    ),
    (
        GROUP + "ports = { a = { target = 1, publish = 80 }, b = { target = 2, host = 80 } }",
        "groups.g.ports.b.host",
        "80/tcp is already used by groups.g.ports.a",
    ),
    (
        GROUP + "ports.a = { target = 1, host = 80, publish = 80 }",
        "groups.g.ports.a.publish",
        "the same as the host port remove host",
    ),
    (GROUP + "ports.a = { target = 1, published = 80 }", "groups.g.ports.a.published", "`publish`"),
    (GROUP + "ports.a = { target = 1, address = 'fd00::1' }", "groups.g.ports.a.address", "::1"),
    (GROUP + "ports.a = { target = 1, count = 2 }", "groups.g.ports.a.count", "publish or host"),
    (GROUP + "ports.a = { target = 1, host = 65535, count = 2 }", "groups.g.ports.a.count", "end"),
    (
        GROUP + "ports.a = { target = 1, publish = 1, count = 20000 }\n"
        "ports.b = { target = 1, publish = 30000, count = 20000 }",
        "groups",
        "shorten the ranges",
    ),
    (
        PROCESS + "command = ['x']\ninternal = true",
        "groups.g.internal",
        "applies only to containers",
    ),
    (GROUP + "ports.a = { target = 1, address = 'localhost' }", "groups.g.ports.a.address", "::1"),
    (GROUP + "ports.a = { target = 1, address = '127.0.0.1]' }", "groups.g.ports.a.address", "::1"),
    (GROUP + "ports.a = { target = 1, address = '::1%a b' }", "groups.g.ports.a.address", "::1"),
    (
        GROUP + "ports.a = { target = 1, publish = 80, address = '192.0.2.1' }",
        "groups.g.ports.a.address",
        "conflicts with publish",
    ),
    (
        GROUP + "ports.a = { target = 1, publish = 80, host = 81, address = '127.0.0.1' }",
        "groups.g.ports.a.address",
        "with both publish and host",
    ),
    (
        PROCESS + "command = ['x']\nports.a.address = '127.0.0.1'",
        "groups.g.ports.a.address",
        "chooses its own address",
    ),
    # -- names, networks, sites
    (GROUP + 'aliases = "db"', "groups.g.aliases", "list of strings"),
    (GROUP + 'aliases = ["a..b"]', "groups.g.aliases[0]", "between dots"),
    (GROUP + 'aliases = ["-a"]', "groups.g.aliases[0]", "not accepted"),
    (GROUP + f'aliases = ["{"a" * 64}"]', "groups.g.aliases[0]", "1 to 63 characters"),
    (GROUP + 'aliases = ["Db", "dB"]', "groups.g.aliases", "lists db more than once"),
    (GROUP + 'aliases = ["G"]', "groups.g.aliases", "g is the group's own name"),
    (GROUP + f"aliases = {[f'a{n}' for n in range(17)]}", "groups.g.aliases", "the limit is 16"),
    (
        GROUP + 'aliases = ["DB"]\n[groups.db]\nimage = "i"',
        "groups.g.aliases",
        "db is already used by group db",
    ),
    (
        GROUP + 'aliases = ["x"]\n[groups.h]\nimage = "i"\naliases = ["X"]',
        "groups.h.aliases",
        "x is already used by group g",
    ),
    (GROUP + 'networks = ["a b"]', "groups.g.networks[0]", "letters, digits"),
    (GROUP + 'networks = ["a", "a"]', "groups.g.networks", "lists a more than once"),
    (GROUP + f"networks = {[f'a{n}' for n in range(17)]}", "groups.g.networks", "the limit is 16"),
    (PORT + 'ingress = "http://a.org"', "groups.g.ingress", "shop.example.com"),
    (PORT + 'ingress = ["a.org", "a..org"]', "groups.g.ingress[1]", "shop.example.com"),
    (PORT + 'ingress = ["a.org", "A.org"]', "groups.g.ingress", "lists a.org more than once"),
    (GROUP + 'ingress = "a.org"', "groups.g.ingress", "requires a tcp port named http"),
    (
        PORT + 'ingress = "a.org"\n[groups.h]\nimage = "i"\nports.x.target = 1\ningress = "A.org"',
        "groups.h.ingress",
        "a.org is already used by group g",
    ),
    *[
        (
            GROUP + f'{more}\ndocker.network_mode = "{mode}"',
            path,
            "conflicts with docker.network_mode",
        )
        for mode in ("lan", "bridge")
        for more, path in (
            ('aliases = ["a"]', "groups.g.aliases"),
            ('networks = ["a"]', "groups.g.networks"),
            ("ports.a = { target = 1, publish = 80 }", "groups.g.ports.a.publish"),
        )
    ],
    # -- checks
    (CHECK + 'port = "http"', "groups.g.checks[0].type", "is required"),
    (
        PORT + 'ports.b = { target = 81 }\n[[groups.g.checks]]\ntype = "http"',
        "groups.g.checks[0].port",
        "is required for http checks",
    ),
    (CHECK + 'type = "http"\nport = "htp"', "groups.g.checks[0].port", "did you mean `http`?"),
    (CHECK + 'type = "exec"', "groups.g.checks[0].command", "is required for exec"),
    (
        CHECK + 'type = "exec"\ncommand = ["x"]\nport = "http"',
        "groups.g.checks[0].port",
        "not supported for exec checks",
    ),
    (
        CHECK + 'type = "tcp"\nport = "http"\ncommand = ["x"]',
        "groups.g.checks[0].command",
        "only to exec",
    ),
    (CHECK + 'type = "tcp"\nport = "http"\npath = "/"', "groups.g.checks[0].path", "only to http"),
    (CHECK + 'type = "http"\nport = "http"\npath = "x"', "groups.g.checks[0].path", "/health"),
    (
        CHECK + 'type = "http"\nport = "http"\ninterval = 0',
        "groups.g.checks[0].interval",
        "at least 100ms",
    ),
    (
        CHECK + 'type = "tcp"\nport = "http"\nhealthy_after = 0',
        "groups.g.checks[0].healthy_after",
        "between 1",
    ),
    (
        CHECK.replace("target = 80", "protocol = 'udp'\nports.http.target = 80")
        + 'type = "tcp"\nport = "http"',
        "groups.g.checks[0].port",
        "requires a tcp port",
    ),
    (
        CHECK + 'type = "tcp"\nport = "http"\nname = "a"\n'
        '[[groups.g.checks]]\ntype = "tcp"\nport = "http"\nname = "a"',
        "groups.g.checks[1].name",
        "already has a check",
    ),
    (GROUP + "checks.type = 'http'", "groups.g.checks", "list of tables"),
    # -- mounts
    (MOUNT + 'target = "/d"\nsource = "s"', "groups.g.mounts[0].type", "is required"),
    (MOUNT + 'type = "volume"\nsource = "ss"', "groups.g.mounts[0].target", "is required"),
    (MOUNT + 'type = "volume"\ntarget = "d"\nsource = "ss"', "groups.g.mounts[0].target", "absol"),
    (
        MOUNT + 'type = "volume"\ntarget = "/d"\nsource = "db.cube-first1"',
        "groups.g.mounts[0].source",
        "reserved for Cube's copies",
    ),
    (
        MOUNT + 'type = "volume"\ntarget = "/d"\nsource = "cube-staging-n1-abc-0"',
        "groups.g.mounts[0].source",
        "reserved for Cube's copies",
    ),
    (MOUNT + 'type = "volume"\ntarget = "/d"', "groups.g.mounts[0].source", "is required"),
    (
        MOUNT + 'type = "volume"\ntarget = "/d"\nsource = "/etc"',
        "groups.g.mounts[0].source",
        'type = "bind"',
    ),
    (MOUNT + 'type = "bind"\ntarget = "/d"\nsource = "etc"', "groups.g.mounts[0].source", "absol"),
    (
        MOUNT + 'type = "bind"\ntarget = "/d"\nsource = "/a/../etc"',
        "groups.g.mounts[0].source",
        "..",
    ),
    (
        MOUNT + 'type = "tmpfs"\ntarget = "/d"\nsource = "x"',
        "groups.g.mounts[0].source",
        "not supported for tmpfs",
    ),
    (
        MOUNT + 'type = "bind"\ntarget = "/d"\nsource = "/x"\nsize = 1',
        "groups.g.mounts[0].size",
        "only to tmpfs",
    ),
    (
        MOUNT + 'type = "tmpfs"\ntarget = "/d"\n[[groups.g.mounts]]\ntype = "tmpfs"\ntarget = "/d"',
        "groups.g.mounts[1].target",
        "already has a mount",
    ),
    # -- restart, reschedule, update
    (
        GROUP + 'restart = { delay = "2m", max_delay = "1m" }',
        "groups.g.restart.max_delay",
        "less than delay",
    ),
    (GROUP + 'restart.policy = "allways"', "groups.g.restart.policy", "did you mean `always`?"),
    (GROUP + "restart.window = 0", "groups.g.restart.window", "at least 1s"),
    (GROUP + "update.parallelism = 0", "groups.g.update.parallelism", "between 1"),
    (GROUP + "update.canaries = 2", "groups.g.update.canaries", "greater than count = 1"),
    (
        GROUP + 'update = { min_healthy = "5m", deadline = "1m" }',
        "groups.g.update.min_healthy",
        "less than deadline",
    ),
    (
        GROUP + 'update.deadline = "1m"\nports.p.target = 80\n'
        'checks = [{ type = "tcp" }, { type = "tcp", start_period = "1m" }]',
        "groups.g.checks[1].start_period",
        'set update.deadline = "5m", or remove it',
    ),
    # -- ulimits
    (GROUP + "rlimits.nofile = 1", "groups.g.rlimits", "did you mean `ulimits`?"),
    (GROUP + "ulimits = 5", "groups.g.ulimits", "must be a table"),
    (GROUP + "ulimits.files = 5", "groups.g.ulimits.files", "did you mean `nofile`?"),
    (GROUP + "ulimits.zzz = 5", "groups.g.ulimits.zzz", "nofile, nproc"),
    (GROUP + "ulimits.as = 5", "groups.g.ulimits.as", "not a limit that the docker driver"),
    (
        PROCESS + 'command = ["a"]\nulimits.locks = 5',
        "groups.g.ulimits.locks",
        "that the process driver",
    ),
    (GROUP + "ulimits.nofile = -2", "groups.g.ulimits.nofile", "between -1"),
    (GROUP + "ulimits.nofile = 'many'", "groups.g.ulimits.nofile", "whole number"),
    (GROUP + "ulimits.nofile = { hard = 1 }", "groups.g.ulimits.nofile.soft", "is required"),
    (
        GROUP + "ulimits.nofile = { soft = 2, hard = 1 }",
        "groups.g.ulimits.nofile.soft",
        "greater than",
    ),
    (
        GROUP + "ulimits.nofile = { soft = 1, max = 1 }",
        "groups.g.ulimits.nofile.max",
        "unknown key",
    ),
    (
        GROUP + "ulimits.nofile = 1\ndocker.ulimits.nofile = 1",
        "groups.g.docker.ulimits.nofile",
        "also set in the group's ulimits",
    ),
    # -- docker
    (GROUP + "docker.ulimits.files = 1", "groups.g.docker.ulimits.files", "nofile"),
    (GROUP + "docker.privilegd = true", "groups.g.docker.privilegd", "`privileged`"),
    (GROUP + "docker = []", "groups.g.docker", "must be a table, not a list"),
    (PROCESS + 'command = ["a"]\ndocker = 0', "groups.g.docker", "process driver"),
    (GROUP + "placement = 0", "groups.g.placement", "must be a table, not a number"),
    (GROUP + "docker.init = 'yes'", "groups.g.docker.init", "true or false, not text"),
    (GROUP + "docker.pull = 'sometimes'", "groups.g.docker.pull", "missing, always, never"),
    (GROUP + "docker.memory_swap = -1", "groups.g.docker.memory_swap", "between 0"),
    (GROUP + "docker.swap = 1", "groups.g.docker.swap", "`memory_swap`"),
    (
        GROUP + "docker.memory_swap = 1\nresources.memory = '1GiB'",
        "groups.g.docker.memory_swap",
        "without a memory limit",
    ),
    (
        GROUP + "docker.network_mode = 'none'\nports.http.target = 80",
        "groups.g.docker.network_mode",
        "cannot publish",
    ),
    (
        GROUP + "docker.network_mode = 'container:db'\nports.http.target = 80",
        "groups.g.docker.network_mode",
        "cannot publish",
    ),
    (GROUP + "docker.dns = ['dns.example']", "groups.g.docker.dns", "not an IP address"),
    (GROUP + "docker.cap_add = ['NET ADMIN']", "groups.g.docker.cap_add[0]", "NET_ADMIN"),
    (GROUP + "docker.devices = ['null']", "groups.g.docker.devices[0]", "/dev/ttyUSB0"),
    (GROUP + "docker.ulimits.nofile = 'many'", "groups.g.docker.ulimits.nofile", "whole number"),
    (
        GROUP + "docker.ulimits.nofile = { soft = 2, hard = 1 }",
        "groups.g.docker.ulimits.nofile.soft",
        "greater than hard",
    ),
    (GROUP + 'docker.labels = { "cube.task" = "x" }', 'groups.g.docker.labels."cube.task"', "Cube"),
    *[
        (MOUNT + rest, f"groups.g.mounts[0].{key}", words)
        for rest, key, words in [
            ('type = "secret"', "source", "is required and must be the name of a secret"),
            (
                'type = "config"\ntarget = "/a"',
                "source",
                "is required and must be the name of a config",
            ),
            ('type = "secret"\nsource = "a/b"', "source", "letters, digits, . _ and -"),
            ('type = "secret"\nsource = ""', "source", "letters, digits, . _ and -"),
            ('type = "secret"\nname = "a"\nsource = "a"', "name", "`source`"),
            ('type = "secret"\nsource = "a"\ntarget = "a/b"', "target", "plain file name"),
            ('type = "secret"\nsource = "a"\ntarget = ".."', "target", "plain file name"),
            ('type = "secret"\nsource = "a"\ntarget = "/"', "target", "absolute file path"),
            ('type = "secret"\nsource = "a"\ntarget = "/a/../b"', "target", "without .."),
            ('type = "secret"\nsource = "a"\ntarget = "/a/"', "target", "absolute file path"),
            ('type = "secret"\nsource = "a"\nmode = 0o400', "mode", 'an octal mode such as "0400"'),
            (
                'type = "secret"\nsource = "a"\nmode = "4755"',
                "mode",
                'an octal mode such as "0400"',
            ),
            ('type = "secret"\nsource = "a"\nmode = "r--"', "mode", "is not accepted"),
            ('type = "secret"\nsource = "a"\nmode = "0200"', "mode", "unreadable"),
            ('type = "config"\nsource = "a"\nuid = -1', "uid", "between 0"),
            ('type = "config"\nsource = "a"\ngid = 4294967295', "gid", "between 0"),
            ('type = "config"\nsource = "a"\nuid = "web"', "uid", "whole number"),
            ('type = "config"\nsource = "a"\nread_only = false', "read_only", "always"),
            ('type = "config"\nsource = "a"\nsize = 4096', "size", "only to tmpfs"),
            ('type = "bind"\nsource = "/aa"\ntarget = "/a"\nmode = "0400"', "mode", "secrets and"),
            ('type = "bind"\nsource = "/a"\ntarget = "/a"\nuid = 0', "uid", "secrets and"),
            (
                'type = "volume"\nsource = "aa"\ntarget = "/a"\ncreate = true',
                "create",
                "only to bind",
            ),
            (
                'type = "bind"\nsource = "/a:b"\ntarget = "/a"\ncreate = true',
                "create",
                "contains a colon",
            ),
            (
                'type = "bind"\nsource = "/a"\ntarget = "/a"\nshared = true',
                "shared",
                "only to volumes",
            ),
        ]
    ],
    (
        MOUNT + 'type = "secret"\nsource = "a"\n[[groups.g.mounts]]\ntype = "config"\n'
        'source = "b"\ntarget = "/run/secrets/a"',
        "groups.g.mounts[1].target",
        "already has a mount",
    ),
    (
        PROCESS + 'command = ["a"]\nmounts = [{type = "secret", source = "a", target = "/a"}]',
        "groups.g.mounts[0].target",
        "in $CUBE_SECRETS_DIR",
    ),
    (GROUP + "env = { A = { secret = 'a b' } }", "groups.g.env.A.secret", "letters, digits"),
    (
        GROUP + "env = { CUBE_SECRETS_DIR = 'x' }",
        "groups.g.env.CUBE_SECRETS_DIR",
        "reserved for Cube",
    ),
    # -- placement
    (PLACE + 'policy = "bestfit"', "groups.g.placement.policy", "spread, binpack, epvm"),
    (PLACE + "max_per_node = -1", "groups.g.placement.max_per_node", "between 0"),
    (PLACE + 'spread_over = ["zone"]', "groups.g.placement.spread_over", "not an attribute"),
    *[
        (
            PLACE + f"constraints = [ {{ {condition} }} ]",
            f"groups.g.placement.constraints[0].{key}",
            w,
        )
        for condition, key, w in [
            ("value = 'x'", "attribute", "is required"),
            ("attribute = 'node.nmae', value = 'x'", "attribute", "node.name"),
            ("attribute = 'node.labels', value = 'x'", "attribute", "not an attribute"),
            ("attribute = 'node.os'", "value", "is required by =="),
            ("attribute = 'node.os', operator = '=', value = 'x'", "operator", "=="),
            ("attribute = 'node.os', value = ['x']", "value", 'operator = "in"'),
            ("attribute = 'node.os', operator = 'in', value = 'x'", "value", "must be a list"),
            ("attribute = 'node.os', operator = 'in', value = []", "value", "at least one"),
            ("attribute = 'node.os', operator = 'matches', value = '('", "value", "regular expr"),
            (
                "attribute = 'node.os', operator = 'exists', value = 'x'",
                "value",
                "not allowed with exists",
            ),
        ]
    ],
    (
        PLACE + "affinities = [ { attribute = 'node.os', value = 'x', weight = 101 } ]",
        "groups.g.placement.affinities[0].weight",
        "between -100 and 100",
    ),
]
