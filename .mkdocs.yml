# The documentation site. Build it with scripts/docs.
site_name: Cube
site_description: A container orchestrator for teams that have outgrown Docker Compose.
site_dir: .build/site
theme:
  font: false # do not send readers to a font service
  icon:
    logo: lucide/box
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }
markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
      # Use GitHub's anchors, so that links work in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
nav:
  - Home: README.md
  - Getting started:
      - getting-started/first-hour.md
      - getting-started/your-application.md
      - getting-started/three-hosts.md
  - Guides:
      - Applications:
          - guides/move-from-compose.md
          - guides/updates.md
          - guides/everyday-tasks.md
          - guides/secrets.md
          - guides/images.md
          - guides/pipelines.md
      - Sites:
          - guides/domains.md
          - guides/highly-available-sites.md
      - Data:
          - guides/protect.md
          - guides/recover.md
          - guides/postgres.md
          - guides/move-volumes.md
      - Cluster:
          - guides/hosts.md
          - guides/maintenance.md
          - guides/access.md
          - guides/notifications.md
          - guides/monitoring.md
          - guides/recover-cluster.md
      - guides/troubleshooting.md
      - guides/leave.md
  - Reference:
      - reference/commands.md
      - reference/compose.md
      - reference/compose-differences.md
      - reference/x-cube.md
      - reference/job-file.md
      - reference/configuration.md
      - reference/volumes.md
      - reference/network.md
      - reference/images.md
      - reference/drivers.md
      - reference/nodes.md
      - reference/applications.md
      - reference/metrics.md
      - reference/scripts.md
      - reference/api.md
      - SECURITY.md
      - reference/limits.md
      - reference/other-tools.md
  - Internals:
      - architecture.md
      - internals/failover.md
      - internals/testing.md
      - internals/extending.md
      - internals/benchmarks.md
      - dependencies.md
      - internals/the-book.md
