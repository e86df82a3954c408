name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New advisories arrive without a commit.
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:
  # For publish.yml, whose event is a push.
  workflow_call:

permissions:
  contents: read

env:
  # Overrides rust-toolchain.toml, because each newer compiler has new warnings.
  RUSTUP_TOOLCHAIN: 1.100.1

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  checks:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/as-root
        with:
          run: .ci/run

  rustdoc:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.100.1
      - uses: Swatinem/rust-cache@v2
      - run: sudo apt-get update && sudo apt-get install -y protobuf-compiler libprotobuf-dev
      - run: cargo doc --locked --workspace --all-features --no-deps --document-private-items
        env:
          RUSTDOCFLAGS: -Dwarnings
      - run: cargo check --locked --package node --no-default-features
      - run: cargo check --locked --package mesh-tunnel

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          rust-version: 1.100.1

  # The following jobs replace `checks` each week. Together they run what `MESH_TEST_DEPTH=full .ci/run` does, except for the
  # lints of scripts and workflows, whose results change only with a commit.
  lints:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: rustfmt, clippy
      - run: sudo apt-get update && sudo apt-get install -y protobuf-compiler libprotobuf-dev
      - run: cargo fmt --all --check
      - run: cargo clippy --locked --workspace --all-features --all-targets -- -Dwarnings
      - run: cargo clippy --locked --workspace --all-features --test simulated --test loopback --test system -- -Dwarnings
      - run: cargo test --locked --workspace --all-features --doc

  full-depth:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    env:
      MESH_TEST_DEPTH: full
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/as-root
        with:
          run: tests/run
          arguments: --all
      - run: cargo test --locked --workspace --no-fail-fast

  release:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    uses: ./.github/workflows/release-checks.yml

  long-run:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          # The fleet starts with the last release, which is built from its commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/as-root
        with:
          run: tests/soak/run

  macos:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/as-root
        with:
          run: tests/macos/run

  wine:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/as-root
        with:
          run: tests/windows/run

  # The tests' own cluster needs cgroup v1, which these runners lack.
  kubernetes:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      KUBECONFIG: /tmp/kind.yaml
      MESH_TEST_IMAGE: mesh:test
      MESH_TEST_RELEASED_IMAGE: mesh:released
      MESH_TEST_NODE: /tmp/mesh
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: docker build --tag "$MESH_TEST_IMAGE" --file deploy/docker/Dockerfile .
      - run: |
          cd "$(tests/tools/released 0.6.0 --source)/source"
          docker build --tag "$MESH_TEST_RELEASED_IMAGE" --file deploy/docker/Dockerfile .
      - run: docker cp --follow-link "$(docker create "$MESH_TEST_IMAGE"):/usr/bin/mesh" "$MESH_TEST_NODE"
      # The runner's image has kind, kubectl and helm.
      - run: kind create cluster --wait 5m
      - run: kind load docker-image "$MESH_TEST_IMAGE" "$MESH_TEST_RELEASED_IMAGE"
      - uses: ./.github/actions/as-root
        with:
          run: tests/kubernetes/run
