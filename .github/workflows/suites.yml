# Runs each part and each slow suite of .ci/run on a runner of its own. The nightly and the release workflows call it.
name: All suites

on:
  workflow_call:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        run: echo "names=$(.ci/run list | jq --raw-input --null-input --compact-output '[inputs]')" >>"$GITHUB_OUTPUT"

  run:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        name: ${{ fromJSON(needs.list.outputs.names) }}
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the checks of compatibility need the commits of earlier releases
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run "$NAME"
        env:
          NAME: ${{ matrix.name }}
