# Tries new seeds of every simulation, and of the web client's random tests, each night. A failure prints its seed and trace, and docs/internals/testing.md says how to replay it.
# It also fuzzes every target. tests/fuzz/README.md says what to do with an input that fails.
name: seeds
on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  simulate:
    name: ${{ matrix.protocol }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { protocol: weald, seeds: 50000 }
          - { protocol: skald, seeds: 10000 }
          - { protocol: trueseal, seeds: 10000 }
          - { protocol: federation, seeds: 10000 }
          - { protocol: greedy, seeds: 5000 }
          - { protocol: cluster, seeds: 1000 }
          - { protocol: database, seeds: 5000 }
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - name: Install the toolchain
        run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      # Each run has a million seeds of its own, and a repeated run gets the same ones. The profile keeps the engine's assertions on.
      - name: Simulate
        env:
          PROTOCOL: ${{ matrix.protocol }}
          SEEDS: ${{ matrix.seeds }}
        run: |
          first=$((GITHUB_RUN_NUMBER * 1000000))
          cargo run --locked --profile simulation -p drover-sim -- --protocol "$PROTOCOL" --seeds "$first..$((first + SEEDS))"
  rooms:
    name: rooms (${{ matrix.test }})
    strategy:
      fail-fast: false
      matrix:
        test: [model, openmls]
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - name: Install the toolchain
        run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      # The tests build the relay and the judge themselves.
      - name: Test
        working-directory: client/web
        env:
          TEST: ${{ matrix.test }}
        run: |
          npm ci
          first=$((GITHUB_RUN_NUMBER * 1000))
          SEEDS="$first..$((first + 500))" npx tsx --test --test-reporter=spec "test/$TEST.test.ts"
  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - name: Install the toolchain
        run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      # Every target has a folder in the corpus. One that fails does not keep the others from running.
      - name: Fuzz
        run: |
          mkdir failures
          status=0
          for corpus in tests/fuzz/corpus/*; do
            target=$(basename "$corpus")
            tests/fuzz/run "$target" -max_total_time=240 -verbosity=0 -artifact_prefix="failures/$target-" || status=1
          done
          exit "$status"
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failing-inputs
          path: failures
