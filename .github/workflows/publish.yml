name: Publish

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  # Overrides rust-toolchain.toml, because each newer compiler has new warnings.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  # Finds a wrong tag before the builds, which take hours.
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: deploy/notes "$GITHUB_REF_NAME"
      # install.sh and the Homebrew formula download from that address.
      - name: Check that `repository` in Cargo.toml names this repository
        run: grep --line-regexp --fixed-strings "repository = \"$GITHUB_SERVER_URL/$GITHUB_REPOSITORY\"" Cargo.toml

  checks:
    needs: version
    uses: ./.github/workflows/ci.yml

  packages:
    needs: version
    uses: ./.github/workflows/release-checks.yml

  # The site shows the latest release, so a prerelease does not replace it.
  manual:
    if: ${{ !contains(github.ref_name, '-') }}
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      pages: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/configure-pages@v6
        id: pages
      - uses: dtolnay/rust-toolchain@1.100.1
      - uses: taiki-e/install-action@v2
        with:
          tool: mdbook@0.5.2
      - run: sudo apt-get update && sudo apt-get install -y protobuf-compiler libprotobuf-dev
      - run: cargo doc --locked --no-deps --lib -p mesh-tunnel -p node -p certs -p mesh-proto --features node/etcd
      - run: deploy/manual/build --api target/doc --ref "$GITHUB_REF_NAME" --base "$BASE_PATH"
        env:
          BASE_PATH: ${{ steps.pages.outputs.base_path }}
      - uses: actions/upload-pages-artifact@v5
        with:
          path: target/manual
          retention-days: 7

  # Only the following jobs may write, and they compile and test nothing.
  publish:
    needs: [checks, packages]
    # `packages` also fails with its jobs for Windows or macOS. The artifact `dist` exists only if that for Linux has passed.
    if: ${{ !cancelled() && needs.checks.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: target/dist
      # Unlike a name, a pattern may match nothing.
      - uses: actions/download-artifact@v7
        with:
          pattern: tested-windows
          merge-multiple: true
          path: target/dist
      - run: find . -name '*.zip' -printf '%P\0' | xargs --null --no-run-if-empty sha256sum >>SHA256SUMS
        working-directory: target/dist
      # The runner's image has buildah, helm and gh. A second run must not replace the image of a complete release.
      - run: test "$(gh release view "$GITHUB_REF_NAME" --json isDraft --jq .isDraft)" != false
      - run: sudo buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
      - run: sudo helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
      - run: sudo deploy/publish "ghcr.io/$GITHUB_REPOSITORY_OWNER"
      - run: >-
          printf 'The image is %s/mesh:%s, and the Helm chart is oci://%s/charts/mesh.\n'
          "ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" "${GITHUB_REF_NAME#v}" "ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >target/notes.md
      # The changelog's links are relative to the repository.
      - run: >-
          deploy/notes "$GITHUB_REF_NAME" |
          sed "s|](docs/|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/|g" >>target/notes.md
      - run: >-
          gh release create "$GITHUB_REF_NAME" target/dist/* --verify-tag --notes-file target/notes.md
          --prerelease=${{ contains(github.ref_name, '-') }}

  site:
    needs: [manual, publish]
    if: ${{ !cancelled() && needs.manual.result == 'success' && needs.publish.result == 'success' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - uses: actions/deploy-pages@v5
        id: deployment
