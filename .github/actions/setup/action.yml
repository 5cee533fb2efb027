name: Set up
description: Installs what .ci/run and tools/release expect on a hosted runner, and exports the project's names.
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        # The newest patch release has the security fixes. go.mod names the oldest version that works.
        go-version: 1.26.x
        check-latest: true
        cache-dependency-path: "**/go.sum"
    - if: runner.os == 'Linux'
      uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # Ubuntu forbids user namespaces, which Bazel's sandbox and the tests with a full disk need.
    - if: runner.os == 'Linux'
      run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
    - run: cat tools/packaging/project.env >>"$GITHUB_ENV"
      shell: bash
