name: Release checks

on:
  # GitHub applies no filter of paths to tags.
  push:
    branches: [main]
    tags: ["**"]
    paths: &paths
      - deploy/**
      - "**/Cargo.toml"
      - Cargo.lock
      - tests/release
      - tests/system/release/**
      - .github/**
  pull_request:
    paths: *paths
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-checks-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
        with:
          # The mixed fleets need the commits of the earlier releases.
          fetch-depth: 0
          persist-credentials: false
      # For oauth2-proxy.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: ./.github/actions/as-root
        with:
          run: tests/release
