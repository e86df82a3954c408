name: Publish

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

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

  packages:
    needs: version
    uses: ./.github/workflows/release-checks.yml

  # Only this job may write, and it compiles and tests nothing.
  publish:
    needs: packages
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
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: target/dist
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
