# Runs the parts of `make soak` side by side; see docs/how-to/release.md.
name: Soak

on:
  schedule:
    - cron: "43 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        # tests/system/soak/parts.py defines the parts.
        part:
          - coordinator-tests
          - journal-tests
          - model-tests
          - simulation-tests
          - sdk-tests
          - fence-tests
          - embedded-tests
          - language-tests
          - java-tests
          - ability-tests
          - shop-tests
          - storefront-tests
          - cluster-tests
          - connection-tests
          - deploy-tests
          - oceanbase-tests
          - vitess-tests
          - example-tests
          - upgrade-tests
          - other-tests
          - cluster
          - cluster-shop
          - cluster-galera
          - crashes
          - simulation
          - shop-simulation
          - model
          - bugs
          - properties
          - overload
          - memory
    runs-on: ubuntu-latest
    # Enough for the installation, and for the 80 minutes after which `make soak` ends a part.
    timeout-minutes: 100
    container:
      image: python:3.15-bookworm
      # Namespaces, podman and mmdebstrap need the privileges. Podman keeps its images in /tmp,
      # which is a volume because an overlay cannot be mounted on the container's own overlay.
      options: --init --shm-size=2g --privileged --volume /tmp
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests read the commit of the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/test-programs
      # Otherwise each job would build Vitess.
      - uses: actions/cache@v6
        with:
          path: ~/.cache/trypact/vitess/bin
          key: vitess-${{ hashFiles('tools/servers.sh') }}
      - run: make soak PART=${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: test-logs-${{ matrix.part }}
          path: |
            build/test-logs
            build/connections
