# Runs one command in the Debian image that the Dockerfile builds with.
name: Debian

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      artifacts:
        description: Files to keep as the artifact "packages"
        type: string
        default: ""

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-slim-bookworm
      # Stages create network namespaces and containers, and keep their servers' data in memory. Some check that orphans are reaped.
      options: --privileged --init --shm-size 2g --ulimit nofile=65536 --volume /var/lib/docker
    steps:
      - run: apt-get update -q && apt-get install -qy --no-install-recommends bzip2 ca-certificates git
      - uses: actions/checkout@v7
        with:
          # The upgrade tests build the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: .ci/setup
      - run: bash -euc "$COMMAND"
        env:
          COMMAND: ${{ inputs.command }}
      - if: inputs.artifacts != ''
        uses: actions/upload-artifact@v7
        with:
          name: packages
          path: ${{ inputs.artifacts }}
          if-no-files-found: error
