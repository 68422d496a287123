# Run .ci/run for the other workflows.
name: Tests

on:
  workflow_call:
    inputs:
      full:
        description: Test every feature, not only the gate.
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The tests need Debian's packages, and start Docker engines, namespaces and loop devices.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --volume /tmp --volume /var/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Run the tests
        env:
          FULL: ${{ inputs.full && '--full' || '' }}
        run: |
          git config --global --add safe.directory "$PWD"
          .ci/run ${FULL:+"$FULL"}
