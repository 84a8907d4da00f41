name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "0 2 * * *"

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0
  # The jobs keep `target` in the cache of the workflow.
  QUIPU_CI_CACHE: ""

jobs:
  # Each change runs the first lane. The other runs have all lanes, which are `.ci/run --all`.
  linux:
    name: Lane ${{ matrix.lane }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        lane: ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '[1]' || '[1, 2, 3, 4, 5, 6]') }}
    steps:
      # The test of the upgrade builds the previous release from the history.
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      # The linters, grpcurl and Redis come from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            target
          key: ${{ runner.os }}-${{ matrix.lane }}-${{ hashFiles('Cargo.lock', 'rust-toolchain.toml') }}
          restore-keys: ${{ runner.os }}-${{ matrix.lane }}-
      # The chaos tests need root.
      - run: |
          sudo --preserve-env env "PATH=$PATH" sh -c \
            'git config --global --add safe.directory "*" && .ci/run --lane ${{ matrix.lane }}'
      - run: sudo chown -R "$USER" ~/.cargo target

  # Other tests read /proc, connect from 127.0.0.2, or replace a function of Linux's C library.
  macos:
    name: macOS
    runs-on: macos-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v6
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            target
          key: ${{ runner.os }}-${{ hashFiles('Cargo.lock', 'rust-toolchain.toml') }}
          restore-keys: ${{ runner.os }}-
      - run: cargo build --locked -p quipu -p quipu-export
      - run: QUIPU=$PWD/target/debug/quipu tests/macos/smoke
      # macOS starts a shell with a limit of 256 open files.
      - run: ulimit -n 10240 && cargo test --locked -p quipu-io -p quipu-model -p quipu-storage

  advisories:
    name: Security advisories of dependencies
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories

  seeds:
    name: Simulation with new seeds, nightly
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - run: .ci/new-seeds
