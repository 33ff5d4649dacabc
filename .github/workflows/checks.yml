# Runs .ci/run, which a change must pass, on each pull request and each push to main. Runs .ci/release, which a release must
# pass too, each night. Each time, it also runs the README's two commands as a newcomer would.
name: checks
on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "7 1 * * *"
  workflow_dispatch:
    inputs:
      script:
        description: The checks to run
        type: choice
        options: [run, release]
permissions:
  contents: read
# A new push ends the run of the one before.
concurrency:
  group: checks-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true
defaults:
  run:
    shell: bash
jobs:
  checks:
    runs-on: ubuntu-24.04
    # A private repository's runner may have only two cores.
    timeout-minutes: 300
    # The scripts install Debian 12's packages. On Ubuntu, `chromium` is a snap, and the other servers have other versions.
    container:
      image: docker.io/library/rust:1-bookworm
      # Without privileges, the tests of io_uring, of full disks and of the emulated link would be skipped.
      # The init process collects the servers that tests kill, and Chromium needs the shared memory.
      options: --privileged --init --shm-size 2g
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    env:
      # Nothing is built twice here, so the compiler's caches would only fill the disk.
      CARGO_INCREMENTAL: 0
      SCRIPT: ${{ inputs.script || (github.event_name == 'schedule' && 'release' || 'run') }}
    steps:
      # A runner promises only 14 GB, which the builds, the tools and Cassandra can exceed.
      - name: Make room on the disk
        run: |
          find /unused -mindepth 2 -delete
          df -h .
      # .ci/semver and the tests of upgrades take earlier releases from the history.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      # Debian's Node is too old for the web client.
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # The scripts build helm, actionlint and an S3 server with Go, and skip their checks without it.
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - name: Install the toolchain
        run: |
          apt-get update
          apt-get install -y --no-install-recommends cmake
          rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
          rustup component add clippy rustfmt
      - id: cache
        uses: actions/cache/restore@v4
        with:
          path: ~/.cache/drover
          key: drover-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/LAST_RELEASE') }}
          restore-keys: drover-
      - name: Lint and build
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          .ci/run lint demo build
      # The cache is saved before the tests, so that a run that fails or is cancelled still shortens the next one.
      - if: steps.cache.outputs.cache-hit != 'true'
        uses: actions/cache/save@v4
        with:
          path: ~/.cache/drover
          key: ${{ steps.cache.outputs.cache-primary-key }}
      - name: Check
        run: .ci/"$SCRIPT"

  # A container without options has no io_uring, no privileges and a small /dev/shm.
  readme:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    container: docker.io/library/rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Add an ordinary user
        run: |
          useradd --create-home newcomer
          chown -R newcomer: .
      - name: Run the demo
        run: runuser -u newcomer -- cargo run --locked --no-default-features -- demo
      - name: Run the tests
        run: runuser -u newcomer -- cargo test --workspace --locked --no-fail-fast
