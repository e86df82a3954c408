name: Release checks

on:
  push:
    branches: [main]
    paths: &paths
      - deploy/**
      - "**/Cargo.toml"
      - Cargo.lock
      - node/base/os/**
      - tests/release/run
      - tests/tools/released
      - tests/system/release/**
      - tests/windows/runner.ps1
      - .github/**
  pull_request:
    paths: *paths
  workflow_dispatch:
  # For publish.yml, and for the weekly run of ci.yml.
  workflow_call:

permissions:
  contents: read

env:
  # Overrides rust-toolchain.toml, because each newer compiler has new warnings.
  RUSTUP_TOOLCHAIN: 1.100.1

concurrency:
  group: release-checks-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Linking needs Apple's SDK. The job `release` packs these programs.
  macos:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { cpu: aarch64, runner: macos-15 }
          - { cpu: x86_64, runner: macos-15-intel }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      CPU: ${{ matrix.cpu }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.100.1
      - run: cargo build --locked --release --package node --bin mesh --target "$CPU-apple-darwin"
      - run: mkdir -p "programs/$CPU" && cp "target/$CPU-apple-darwin/release/mesh" "programs/$CPU"
      - name: Check that it needs only libraries of macOS
        run: |
          otool -L "programs/$CPU/mesh" | tee libraries.txt
          test -z "$(tail -n +2 libraries.txt | grep -Ev '^[[:space:]]+/(usr/lib|System/Library)/')"
      - run: '"programs/$CPU/mesh" demo --check'
      # deploy/release would refuse a program without this text, and then build nothing for Linux.
      - run: LC_ALL=C grep -qaF "$("programs/$CPU/mesh" --version | cut -d ' ' -f 2) (${GITHUB_SHA:0:12}" "programs/$CPU/mesh"
      - uses: actions/upload-artifact@v7
        with:
          name: macos-${{ matrix.cpu }}
          path: programs
          if-no-files-found: error
          retention-days: 7

  release:
    needs: macos
    # A Mac that has failed withholds only its own files.
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    env:
      # Published programs have the standard library of rustup.
      MESH_BUILD_STD: ""
      # The maintainer of the Debian packages.
      DEBFULLNAME: ${{ vars.DEBFULLNAME }}
      DEBEMAIL: ${{ vars.DEBEMAIL }}
    steps:
      - uses: actions/checkout@v5
        with:
          # The mixed fleets need the commit of the last release.
          fetch-depth: 0
          persist-credentials: false
      # For oauth2-proxy.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: actions/download-artifact@v7
        with:
          pattern: macos-*
          merge-multiple: true
          path: programs
      - uses: ./.github/actions/as-root
        with:
          run: tests/release/run
          arguments: --arch x86_64 --arch aarch64 --arch arm ${{ hashFiles('programs/*/mesh') && '--macos programs' || '' }}
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
          retention-days: 7

  windows-archive:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.100.1
      - run: sudo apt-get update && sudo apt-get install -y gcc-mingw-w64-x86-64 nasm zip
      - run: deploy/release --windows
      - uses: actions/upload-artifact@v7
        with:
          name: built-windows
          path: target/dist
          if-no-files-found: error
          retention-days: 7

  # What Wine cannot show. The proxy is the release's static binary, in WSL 2.
  windows:
    needs: [release, windows-archive]
    if: ${{ !cancelled() && needs.release.result == 'success' && needs.windows-archive.result == 'success' }}
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: target/dist
      # Its checksums replace those for Linux.
      - uses: actions/download-artifact@v7
        with:
          name: built-windows
          path: target/dist
      - uses: Vampire/setup-wsl@v7
        with:
          distribution: Debian-13
          wsl-version: 2
          additional-packages: openssh-server
      - run: tests/windows/runner.ps1 -Dist target/dist
        shell: pwsh
      - uses: actions/upload-artifact@v7
        with:
          name: tested-windows
          path: target/dist/*.zip
          if-no-files-found: error
          retention-days: 7
