# A pull request that changes a go.mod may also need "tools/bazel run //:gazelle". Its lint says so.
version: 2
updates:
  # The modules are updated together, because the root module must not require older versions than its libraries.
  - package-ecosystem: gomod
    directories: [/, /net, /replication, /storage, /tests/kafka, /tools/compare/jobs, /tools/packaging/release]
    schedule: {interval: monthly}
    cooldown: {default-days: 7}
    groups:
      go: {patterns: ["*"]}
    ignore:
      - dependency-name: github.com/zue-log/zue* # "tools/release commit" manages these
      # docs/contributing.md says why these stay at their versions.
      - dependency-name: github.com/Azure/azure-sdk-for-go/sdk/storage/azblob
      - dependency-name: github.com/goreleaser/nfpm/v2

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule: {interval: monthly}
    groups:
      actions: {patterns: ["*"]}

  - package-ecosystem: pip
    directory: /tools/site
    schedule: {interval: monthly}
    groups:
      site: {patterns: ["*"]}
