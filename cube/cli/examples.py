"""Usage examples for command help, with the most common use first.

This module is imported only to print help. Each example can be typed as shown, and the text after #
explains it. All examples assume a job named shop with the groups web and cache, and the nodes n1,
n2 and n3. tests/e2e/jobs/test_examples_run.py runs the examples and lists any that it cannot run.
"""

import textwrap

COMMENT = "  # "

# Examples by command path, without the leading `cube`. The key "" is for `cube` itself.
EXAMPLES: dict[str, str] = {
    "": """
        cube dev --run hello  # try Cube on this machine
        cube run compose.yaml  # run a compose file
        cube ps  # list tasks and their nodes
        """,
    "agent": """
        cube agent --advertise 10.0.0.1  # create a cluster
        cube agent --join 10.0.0.1 --token-file -  # join it from another host
        cube agent --config /etc/cube/cube.toml
        """,
    "agent install": """
        cube agent install --advertise 10.0.0.1  # the first host of a cluster
        cube agent install --join 10.0.0.1  # other hosts; prompts for a token
        cube agent install --label zone=a --label disk=ssd
        """,
    "agent uninstall": """
        cube agent uninstall  # tasks keep running
        cube agent uninstall --stop-tasks
        cube agent uninstall --purge  # also deletes the volumes and Cube
        """,
    "host": """
        cube host add root@203.0.113.1 root@203.0.113.2 ubuntu@203.0.113.3
        cube host upgrade
        """,
    "host add": """
        cube host add root@203.0.113.1 root@203.0.113.2 ubuntu@203.0.113.3
        cube host add root@203.0.113.4  # add another host later
        cube host add --context lab root@lab1 root@lab2  # another cluster
        cube host add --network 10.0.0.0/24 root@203.0.113.1 root@203.0.113.2
        """,
    "host rebuild": """
        cube host rebuild --repository b2:backups root@new1 root@new2 root@new3
        cube host rebuild --repository b2:backups --drill root@spare
        """,
    "host upgrade": """
        cube host upgrade  # all nodes, to this release
        cube host upgrade n1 --program dist/cube
        """,
    "host reboot": """
        cube host reboot  # all hosts, one at a time
        cube host reboot n2
        """,
    "dev": """
        cube dev --run compose.yaml  # three nodes that run your application
        cube dev --nodes 1 --run hello  # one node with the example job
        """,
    "run": """
        cube run compose.yaml
        cube run shop.toml
        cube run --image nginx:1.27 --name web --count 2 -p 8080:80
        cube run --name clock -- sh -c 'while date; do sleep 5; done'  # a process
        """,
    "update": """
        cube update shop/web --image nginx:1.28
        cube update shop/web --env LOG_LEVEL=debug --env-rm GREETING
        cube update shop/web --memory 256MiB --plan  # only show what would change
        """,
    "plan": """
        cube plan compose.yaml  # what would `cube run` change?
        cube plan shop.toml
        cube plan drain n2  # where would n2's tasks go?
        cube plan lose n2  # and if it failed now?
        cube plan lose  # what happens if any one host dies?
        """,
    "status": """
        cube status  # the cluster, and what needs attention
        cube status shop
        """,
    "ps": """
        cube ps
        cube ps shop --all  # include finished tasks
        cube ps --node n2 --state running
        """,
    "logs": """
        cube logs shop -f  # follow all tasks of a job
        cube logs shop.web.0 --tail 20
        cube logs shop/web --since 10m --stream stderr
        cube logs shop --failed  # crashes in the last seven days
        cube logs shop --requests -f  # the access log of its sites
        """,
    "exec": """
        cube exec shop.web.0  # a shell in the task
        cube exec shop/web -- ls -l /etc  # in any healthy task of the group
        cube exec shop.web.0 -- sh -c 'cat > /tmp/notes' < notes.txt
        cube exec --at 14:02 shop/db psql  # in a copy of that time
        """,
    "port-forward": """
        cube port-forward shop/db 15432:5432  # then: psql -h localhost -p 15432
        cube port-forward shop/web 8000 0:9090  # two ports; 0 picks a free one
        """,
    "cp": """
        cube cp shop.web.0:/etc/hostname .  # from a task
        cube cp notes.txt shop.web.0:/tmp/  # to a task
        cube cp --at 02:00 shop/web:/uploads/logo.png .  # from a backup
        """,
    "top": """
        cube top  # live view; press q to quit
        cube top shop --sort memory --once
        """,
    "why": """
        cube why shop  # why is it not running?
        cube why shop.web.0
        cube why  # list all problems
        """,
    "scale": """
        cube scale shop/web=5
        cube scale hello=2  # a job with one group
        """,
    "restart": """
        cube restart shop  # all tasks, one at a time
        cube restart shop.web.0  # only this one, in place
        """,
    "rollback": """
        cube rollback shop  # to the last version that was healthy
        cube rollback shop 1  # `cube job versions shop` lists them
        """,
    "deployment": """
        cube deployment show shop
        cube deployment promote shop  # the canaries are good: continue
        """,
    "deployment ls": """
        cube deployment ls
        cube deployment ls shop
        """,
    "deployment show": """
        cube deployment show shop  # the newest
        cube deployment show shop.v1
        """,
    "deployment watch": "cube deployment watch shop",
    "deployment pause": "cube deployment pause shop",
    "deployment resume": "cube deployment resume shop",
    "deployment promote": "cube deployment promote shop",
    "deployment fail": "cube deployment fail shop",
    "stop": """
        cube stop shop  # `cube start shop` starts it again
        cube stop shop.web.0  # the service starts another task
        """,
    "start": "cube start shop",
    "rm": """
        cube rm shop
        cube rm hello --yes  # skip the confirmation
        """,
    "node": """
        cube node ls
        cube node drain n2  # before its host is shut down
        """,
    "node ls": """
        cube node ls
        cube node ls -o wide  # with versions and labels
        """,
    "node show": "cube node show n2",
    "node drain": """
        cube node drain n2
        cube node drain n2 --deadline 10m  # stop remaining tasks after 10 minutes
        """,
    "node undrain": "cube node undrain n2",
    "node cordon": "cube node cordon n2",
    "node uncordon": "cube node uncordon n2",
    "node label": """
        cube node label n2 zone=a disk=ssd
        cube node label n2 disk-  # remove the label
        """,
    "node gc": """
        cube node gc --plan  # only show what would be removed
        cube node gc n2
        """,
    "node rm": """
        cube node rm n3  # its host is gone
        cube node rm n3 --compromised  # and its disk may have been stolen
        """,
    "job": """
        cube job ls
        cube job validate compose.yaml
        cube job init > job.toml  # create a starter job file
        """,
    "job ls": """
        cube job ls
        cube job ls --type cron --status failed
        """,
    "job show": "cube job show shop",
    "job versions": "cube job versions shop",
    "job runs": """
        cube job runs report
        cube job runs blog/clean
        """,
    "job trigger": """
        cube job trigger report
        cube job trigger blog/clean
        """,
    "job validate": """
        cube job validate compose.yaml
        cube job validate -f compose.yaml --profile debug
        cube job validate shop.toml
        """,
    "job convert": "cube job convert compose.yaml > blog.toml",
    "job init": """
        cube job init mine > mine.toml  # small, ready for `cube run`
        cube job init mine --driver docker > mine.toml
        cube job init mine --all | less  # every key, with a description
        """,
    "rebalance": """
        cube rebalance --plan  # only show which tasks would move
        cube rebalance
        """,
    "task": """
        cube task show shop.web.0
        cube task restart shop.web.0
        """,
    "task show": "cube task show shop.web.0",
    "task restart": "cube task restart shop.web.0",
    "task run": """
        cube task run shop/web -- ls -l /etc
        cube task run --detach shop/web -- sleep 5
        """,
    "task stop": "cube task stop shop.web.0",
    "task signal": """
        cube task signal shop.web.0  # send SIGHUP, which often reloads settings
        cube task signal shop.web.0 SIGUSR1
        """,
    "service": """
        cube service ls
        cube service resolve shop.web.http  # addresses of healthy tasks
        """,
    "service ls": "cube service ls shop",
    "service resolve": """
        cube service resolve shop.web.http  # HOST:PORT of each healthy task
        cube service resolve web.shop  # what the name resolves to in tasks
        """,
    "events": """
        cube events -f
        cube events --topic deployment --since 1h
        """,
    "raft": """
        cube raft members
        cube raft snapshot save cube.snapshot
        """,
    "raft members": "cube raft members",
    "raft transfer": """
        cube raft transfer  # to any voter that is up to date
        cube raft transfer n2
        """,
    "raft snapshot": """
        cube raft snapshot save cube.snapshot
        cube raft snapshot inspect cube.snapshot
        """,
    "raft snapshot save": "cube raft snapshot save cube.snapshot",
    "raft snapshot inspect": "cube raft snapshot inspect cube.snapshot",
    "raft snapshot restore": """
        cube raft snapshot restore cube.snapshot --data-dir d1 --keys keys.json
        """,
    "secret": """
        cube secret set db-password  # prompts for the value
        cube secret ls
        """,
    "secret set": """
        cube secret set db-password  # prompts for the value
        cube secret set tls-key key.pem
        head -c 32 /dev/urandom | base64 | cube secret set session-key
        """,
    "secret ls": "cube secret ls",
    "secret show": "cube secret show db-password",
    "secret rm": "cube secret rm db-password",
    "config": """
        cube config set app.toml app.toml  # NAME FILE
        cube config show app.toml
        """,
    "config set": "cube config set app.toml app.toml  # NAME FILE",
    "config ls": "cube config ls",
    "config show": """
        cube config show app.toml
        cube config show app.toml --version 1
        """,
    "config versions": "cube config versions app.toml",
    "config rm": "cube config rm app.toml",
    "dns": "cube dns ls",
    "dns ls": "cube dns ls",
    "dns take-over": "cube dns take-over shop.example.com",
    "notify": "cube notify ls",
    "notify add": """
        cube notify add phone ntfys://ntfy.sh/shop-7f3a9c
        cube notify add hook jsons://hooks.example.com/cube  # a plain webhook
        cube notify add alive https://hc-ping.com/UUID --heartbeat
        """,
    "notify ls": "cube notify ls",
    "notify test": "cube notify test phone",
    "notify rm": "cube notify rm phone",
    "app": "cube app grant shop site=shop.example.com",
    "app pipeline": "cube app pipeline shop --previews example.com",
    "app ls": "cube app ls",
    "app grant": "cube app grant shop site=shop.example.com port=8080",
    "app revoke": "cube app revoke shop port=8080",
    "app assign": "cube app assign shop secret=db_password",
    "app release": "cube app release shop secret=db_password",
    "token": """
        cube token create --role deployer --description "shop pipeline"
        cube token ls
        """,
    "token create": """
        cube token create --role deployer --description "shop pipeline"
        cube token create --lifetime 12h  # a viewer token, valid for 12 hours
        cube token create --role metrics --description prometheus
        """,
    "token ls": "cube token ls",
    "token rm": "cube token rm 3fa9  # the id that `cube token ls` shows",
    "cluster": """
        cube cluster join-token  # print the command for a new host
        cube cluster settings
        """,
    "cluster join-token": """
        cube cluster join-token  # valid for one host and one hour
        cube cluster join-token --uses any --lifetime 1d
        """,
    "cluster join-token ls": "cube cluster join-token ls",
    "cluster join-token rm": "cube cluster join-token rm 3fa9",
    "cluster settings": """
        cube cluster settings
        cube cluster settings policy=spread rebalance=on
        """,
    "cluster new-secret": "cube cluster new-secret secret  # then copy the file to every host",
    "cluster recover": "cube cluster recover --data-dir /var/lib/cube",
    "cluster restore": """
        cube cluster restore /mnt/disk/cube --data-dir /var/lib/cube --keys keys.json
        """,
    "cluster rotate-ca": 'cube cluster rotate-ca --reason "a laptop with backups was stolen"',
    "cluster rotate-keys": "cube cluster rotate-keys",
    "login": """
        cube login 10.0.0.1  # prompts for an API token
        cube login ssh://root@10.0.0.1  # through ssh; needs no token and no open port
        cube login 10.0.0.1 --context lab --token-file token
        """,
    "context": """
        cube context ls
        cube context use lab
        """,
    "context ls": "cube context ls",
    "context use": """
        cube context use lab
        cube context use -  # this machine's agent
        """,
    "context show": "cube context show",
    "context rm": "cube context rm lab",
    "volume": """
        cube volume ls
        cube volume move blog_blog-db n2
        cube volume restore blog_blog-db --at 02:00
    """,
    "volume move": """
        cube volume move blog_blog-db n2 --dry-run  # show size, space, downtime
        cube volume move blog_blog-db n2
        cube volume move blog_blog-db@n1 n2  # if it is on several nodes
    """,
    "volume backup": "cube volume backup shop",
    "volume verify": """
        cube volume verify shop
        cube volume verify shop --keep 8h  # as an isolated staging site
        """,
    "volume history": "cube volume history blog_blog-db",
    "volume restore": """
        cube volume restore shop  # the whole project
        cube volume restore shop --as staging  # as a new project
        cube volume restore shop_db --at 2h  # as it was two hours ago
        cube volume restore shop_db --at 02:00 --as check  # into a new volume
        cube volume restore shop_db.cube-original --as old  # set-aside data
    """,
    "volume failover": """
        cube volume failover shop_db --dry-run  # what would be lost
        cube volume failover shop_db
    """,
    "volume undo": "cube volume undo shop_db",
    "volume import": """
        cube volume import shop_db ./data
        cube volume import shop_db db.tar.gz --node n2
    """,
    "volume export": """
        cube volume export shop_db db.tar
        cube volume export shop_uploads ./uploads  # a new directory
    """,
    "volume salvage": """
        cube volume salvage shop --dry-run
        cube volume salvage shop_uploads
    """,
    "volume ack": "cube volume ack shop_db",
    "volume cancel": "cube volume cancel blog_blog-db",
    "volume ls": "cube volume ls",
    "volume recover": """
        cube volume recover blog_blog-db --node n2  # the data is now on n2
        cube volume recover blog_blog-db --empty  # start without the data
    """,
    "volume rm": """
        cube volume rm blog_blog-db
        cube volume rm blog_blog-db --node n2  # if it is on several nodes
        """,
    "image": """
        cube image push shop/web:1  # then: image = "shop/web:1"
        cube image ls
        """,
    "image push": """
        cube image push shop/web:1  # then: image = "shop/web:1"
        docker save shop/web:1 | cube image push -
        """,
    "image ls": """
        cube image ls
        cube image ls shop/web
        """,
    "image show": "cube image show shop/web:1",
    "image rm": "cube image rm shop/web:1",
    "ui": """
        cube ui  # open the dashboard and sign in
        cube ui --print  # only print the URL
        """,
    "debug": "cube debug bundle",
    "debug bundle": """
        cube debug bundle  # state, logs and metrics of all nodes, without secrets
        cube debug bundle /tmp/cube.tar.gz
        """,
    "version": "cube version",
    "completion": """
        eval "$(cube completion bash)"  # add to ~/.bashrc to make it permanent
        cube completion fish > ~/.config/fish/completions/cube.fish
        """,
}


def examples_of(words: str) -> list[str]:
    """Return the example lines for `cube WORDS`, if any, with their comments aligned."""
    text = textwrap.dedent(EXAMPLES.get(words, "")).strip()
    pairs = [line.partition(COMMENT) for line in text.splitlines()]
    width = max((len(command) for command, separator, _ in pairs if separator), default=0)
    return [
        f"{command:{width if separator else 0}}{separator}{comment}"
        for command, separator, comment in pairs
    ]
