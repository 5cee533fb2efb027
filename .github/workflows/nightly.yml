# The checks that are too slow for every change, or need systems that a developer's machine may not have.
name: Nightly

on:
  schedule:
    - cron: 17 2 * * *
  workflow_dispatch:

permissions:
  contents: read

jobs:
  suites:
    uses: ./.github/workflows/suites.yml

  seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      # Each night has new seeds, even if the commit is the same.
      - run: go run ./tools/sim --seed "$(date +%s)00000" --seeds 20000

  vulnerabilities:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: go run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./... ./net/... ./replication/... ./storage/...

  archive:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/smoke.sh archive
      # Other packages have tests that read Linux's /proc.
      - run: go test ./client ./server/zuetest ./net/... ./replication/... ./storage/...

  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/smoke.sh docker

  kubernetes:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/smoke.sh kind # the runner's image has kind, kubectl and helm

  # docs/releasing.md says how to set up the bucket, the role and these variables. Without them, the job is skipped.
  s3:
    if: vars.S3_ROLE != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: aws-actions/configure-aws-credentials@v6
        with:
          role-to-assume: ${{ vars.S3_ROLE }}
          aws-region: ${{ vars.S3_REGION }}
      - run: .ci/smoke.sh bucket "s3://$BUCKET/nightly-$GITHUB_RUN_ID-$GITHUB_RUN_ATTEMPT"
        env:
          BUCKET: ${{ vars.S3_BUCKET }}
