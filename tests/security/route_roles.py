"""The role that each API route requires, listed separately from the production code.

A test fails if a route is missing from this list or requires a different role. This ensures that
every change to a route's role is reviewed.
"""

OPEN = """
GET /v1/livez
GET /v1/openapi.json
GET /v1/readyz
GET /.well-known/acme-challenge/{token}
GET /v1/internal/bootstrap
GET /v1/internal/ca
POST /v1/internal/call-back
POST /v1/internal/enrol
GET /
GET /ui
GET /ui/
GET /ui/{path:.+}
POST /v1/sign-in
"""
METRICS = "GET /metrics"
VIEWER = """
GET /v2/
GET /v2/_catalog
GET /v2/{name}/tags/list
GET /v2/{name}/referrers/{digest}
GET /v2/{name}/manifests/{reference}
HEAD /v2/{name}/manifests/{reference}
GET /v2/{name}/blobs/{digest}
HEAD /v2/{name}/blobs/{digest}
GET /v1/status
GET /v1/attention
GET /v1/dns
GET /v1/apps
GET /v1/cluster/ca
GET /v1/events
GET /v1/services
GET /v1/services/{service}
GET /v1/cluster/settings
GET /v1/rebalance
GET /v1/jobs
POST /v1/jobs/validate
POST /v1/jobs/plan
POST /v1/jobs/prepare
GET /v1/jobs/{job}
GET /v1/jobs/{job}/belongings
GET /v1/jobs/{job}/runs
GET /v1/jobs/{job}/versions
GET /v1/jobs/{job}/why
GET /v1/jobs/{job}/tags
GET /v1/jobs/{job}/failures
GET /v1/jobs/{job}/logs
GET /v1/jobs/{job}/requests
GET /v1/jobs/{job}/traffic
GET /v1/deployments
GET /v1/deployments/{deployment}
GET /v1/tasks
GET /v1/tasks/{task}
GET /v1/tasks/{task}/logs
GET /v1/tasks/{task}/stats
GET /v1/nodes
GET /v1/nodes/{node}
GET /v1/nodes/{node}/stats
POST /v1/nodes/{node}/plan
POST /v1/nodes/{node}/drain/progress
POST /v1/sign-in/codes
GET /v1/nodes/{node}/volumes
GET /v1/nodes/{node}/gc
GET /v1/nodes/{node}/absent
GET /v1/forecast
GET /v1/summary
GET /v1/jobs/{job}/forecast
GET /v1/nodes/{node}/compose-volumes
GET /v1/volumes
GET /v1/nodes/{node}/volume-space
GET /v1/volumes/set-aside
GET /v1/volumes/{volume}/history
GET /v1/volumes/{volume}/verify
GET /v1/volumes/{volume}/copies/{copy}
GET /v1/volumes/{volume}/move
GET /v1/volumes/{volume}/restore
GET /v1/volumes/{volume}/failover
GET /v1/volumes/{volume}/abandoned
GET /v1/volumes/{volume}/import
GET /v1/volumes/{volume}/undo
GET /v1/volume-operations
GET /v1/volume-operations/{operation}
GET /v1/images
GET /v1/images/{image:.+}
GET /v1/secrets
GET /v1/secrets/{name}
GET /v1/configs
GET /v1/configs/{name}
GET /v1/configs/{name}/value
GET /tasks
GET /nodes
GET /stats
"""
DEPLOYER = """
PUT /v2/{name}/manifests/{reference}
DELETE /v2/{name}/manifests/{reference}
DELETE /v2/{name}/blobs/{digest}
POST /v2/{name}/blobs/uploads/
GET /v2/{name}/blobs/uploads/{upload}
PATCH /v2/{name}/blobs/uploads/{upload}
PUT /v2/{name}/blobs/uploads/{upload}
DELETE /v2/{name}/blobs/uploads/{upload}
POST /v1/jobs
DELETE /v1/jobs/{job}
POST /v1/jobs/{job}/purge
POST /v1/jobs/{job}/scale
POST /v1/jobs/{job}/restart
POST /v1/jobs/{job}/rollback
POST /v1/jobs/{job}/stop
POST /v1/volumes/{volume}/backup
POST /v1/volumes/{volume}/verify
POST /v1/jobs/{job}/start
POST /v1/jobs/{job}/run
POST /v1/deployments/{deployment}/promote
POST /v1/deployments/{deployment}/pause
POST /v1/deployments/{deployment}/resume
POST /v1/deployments/{deployment}/fail
DELETE /v1/tasks/{task}
POST /v1/tasks/{task}/restart
POST /v1/tasks/{task}/signal
POST /v1/secrets
PUT /v1/secrets/{name}
DELETE /v1/secrets/{name}
POST /v1/secrets/{name}/compare
POST /v1/configs
PUT /v1/configs/{name}
DELETE /v1/configs/{name}
DELETE /v1/images/{image:.+}
POST /tasks
DELETE /tasks/{task}
"""
OPERATOR = """
GET /v1/raft
POST /v1/cluster/health
POST /v1/raft/transfer
POST /v1/raft/snapshot
PUT /v1/cluster/settings
POST /v1/rebalance
GET /v1/gossip
GET /v1/tasks/{task}/exec
POST /v1/jobs/{job}/tasks
GET /v1/tasks/{task}/ports/{port}
GET /v1/nodes/{node}/debug
DELETE /v1/nodes/{node}
PUT /v1/nodes/{node}/drain
PUT /v1/nodes/{node}/eligibility
PUT /v1/nodes/{node}/labels
DELETE /v1/nodes/{node}/volumes/{name}
POST /v1/volumes/recover
POST /v1/volumes/{volume}/move
POST /v1/volumes/{volume}/restore
POST /v1/volumes/{volume}/copies
DELETE /v1/volumes/{volume}/copies/{copy}
POST /v1/volumes/{volume}/failover
POST /v1/volumes/{volume}/ack
GET /v1/volumes/{volume}/salvage
POST /v1/volumes/{volume}/salvage
POST /v1/volumes/{volume}/import
POST /v1/volumes/{volume}/export
POST /v1/volumes/{volume}/undo
POST /v1/volume-operations/{operation}/archive
POST /v1/volume-operations/{operation}/cancel
POST /v1/nodes/{node}/gc
POST /v1/apps/{name}
GET /v1/jobs/{job}/pipeline
POST /v1/dns/take-over
GET /v1/notifications
POST /v1/notifications
DELETE /v1/notifications/{name}
POST /v1/notifications/{name}/test
GET /v1/tokens
POST /v1/tokens
GET /v1/tokens/{name}
DELETE /v1/tokens/{name}
GET /v1/cluster/join-tokens
POST /v1/cluster/join-tokens
DELETE /v1/cluster/join-tokens/{name}
POST /v1/cluster/rotate-keys
POST /v1/cluster/rotate-ca
POST /v1/cluster/revoke-tokens
"""
NODE = """
POST /v1/internal/join
GET /v1/internal/log
POST /v1/internal/remove_vote
POST /v1/internal/transfer
GET /v1/internal/progress
GET /v1/internal/cpu
POST /v1/internal/heartbeat
GET /v1/internal/state
POST /v1/internal/cluster_key
GET /v1/internal/blobs/{digest}
GET /v1/internal/blobs/{digest}/size
GET /v1/internal/tasks/{task}/image
GET /v1/internal/images/{digest}
POST /v1/internal/blobs/{digest}/source
POST /v1/internal/blobs/{digest}/hold
GET /v1/internal/snapshots
"""

RIGHTS: dict[str, str] = {
    route: role
    for role, routes in (
        ("open", OPEN),
        ("metrics", METRICS),
        ("viewer", VIEWER),
        ("deployer", DEPLOYER),
        ("operator", OPERATOR),
        ("node", NODE),
    )
    for route in routes.strip().splitlines()
}
