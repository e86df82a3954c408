name: Release checks

on:
  push:
    branches: [main]
    paths: &paths
      - deploy/**
      - "**/Cargo.toml"
      - Cargo.lock
      - tests/release
      - tests/released
      - tests/system/release/**
      - .github/**
  pull_request:
    paths: *paths
  workflow_dispatch:
  # For publish.yml, and for the weekly run of ci.yml.
  workflow_call:

permissions:
  contents: read

concurrency:
  group: release-checks-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    env:
      # The maintainer of the Debian packages.
      DEBFULLNAME: ${{ vars.DEBFULLNAME }}
      DEBEMAIL: ${{ vars.DEBEMAIL }}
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
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
          retention-days: 7
