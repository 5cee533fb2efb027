# Publishes a release when a maintainer pushes its tag. docs/releasing.md has the steps before and after.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  # Go's module proxy serves the tag as soon as it exists, and the main module needs the libraries' tags. So these
  # cannot wait for the suites.
  tags:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - run: .ci/publish.sh tags "$GITHUB_REF_NAME"

  suites:
    needs: tags
    uses: ./.github/workflows/suites.yml

  publish:
    needs: suites
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write # the release page
      packages: write # the image and the chart
      id-token: write # the signature of the provenance
      attestations: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: tools/release
      - uses: actions/attest-build-provenance@v4
        with:
          subject-checksums: dist/SHA256SUMS
      # skopeo, helm and the next attestation all read Docker's credentials.
      - run: docker login "${REGISTRY%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      - id: image
        run: .ci/publish.sh image "$GITHUB_REF_NAME" >>"$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v4
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
          create-storage-record: false
      - run: .ci/publish.sh chart "$GITHUB_REF_NAME"
      - run: .ci/publish.sh page "$GITHUB_REF_NAME"
