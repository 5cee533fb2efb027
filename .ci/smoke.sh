#!/bin/bash
# Runs a release on systems that the test suites only imitate. .github/workflows/nightly.yml calls it.
#
#   smoke.sh archive      unpacks the archive for this machine, which may run macOS, and runs a cluster
#   smoke.sh docker       runs the three nodes of the Compose file in Docker
#   smoke.sh kind         installs the Helm chart in a new Kubernetes cluster, and updates it
#   smoke.sh bucket URL   backs up, tiers and restores records under an unused prefix, such as s3://name/prefix
#
# Each check stores records, restarts the servers, and reads the records again. It must work with bash 3.2.
# shellcheck disable=SC2317 # the trap calls clean_up
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

scratch=$(mktemp -d)
server='' # the pid of the running zue-server
trap 'stop_server; clean_up; rm -rf "$scratch"' EXIT
clean_up() { :; } # a check may replace it

# Repeats a command until it succeeds, for up to five minutes.
eventually() {
    local deadline=$((SECONDS + 300))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || { echo "gave up on: $*" >&2 && return 1; }
        sleep 1
    done
}

# These two functions use the function "client", which runs zue-client against the cluster of the current check.
store_records() { seq 1000 | client produce orders; }
check_records() { client consume orders --timeout 2m | cmp - <(seq 1000); }

build() { tools/release -o "$scratch" -platforms "$1/$(go env GOARCH)" "$2"; }

install_archive() {
    build "$(go env GOOS)" archives
    tar -xzf "$scratch"/zue-*.tar.gz -C "$scratch" --strip-components=1
    PATH=$scratch/bin:$PATH
    zue-server --version
    client() { zue-client --nodes 127.0.0.1:9001 "$@"; }
}

start_server() {
    zue-server "$@" &
    server=$!
    eventually zue-server health 9001
}

stop_server() {
    [ -n "$server" ] || return 0
    kill "$server" 2>/dev/null || true # it may have crashed, which wait reports
    local pid=$server
    server=''
    wait "$pid"
}

check_archive() {
    install_archive
    start_server dev --dir "$scratch/data"
    client topic create orders
    store_records
    stop_server
    start_server dev --dir "$scratch/data"
    check_records
}

check_docker() {
    build linux image
    docker load -i "$scratch"/zue-server-*.oci.tar
    compose() { docker compose --project-name zue-smoke --file tools/compose/three/compose.yaml "$@"; }
    client() { compose exec -T zue1 zue-client "$@" --partition 0; }
    clean_up() { compose logs && compose down --volumes; }
    compose up --wait
    store_records
    compose kill # like a crash
    compose up --wait --force-recreate
    check_records
}

check_kind() {
    build linux image
    export KUBECONFIG=$scratch/kubeconfig
    client() { kubectl exec -i zue-0 -- zue-client "$@"; }
    clean_up() {
        kubectl describe pods || true
        kind delete cluster --name zue-smoke
    }
    kind create cluster --name zue-smoke --wait 5m
    kind load image-archive --name zue-smoke "$scratch"/zue-server-*.oci.tar
    helm install zue tools/helm/zue --set 'topics[0]=orders partitions=1'
    kubectl rollout status statefulset zue --timeout 10m
    store_records
    helm upgrade zue tools/helm/zue --reuse-values --set env.ZUE_LOG_FORMAT=json # replaces each pod
    kubectl rollout status statefulset zue --timeout 10m
    check_records
}

is_tiered() { client topic describe orders --json | grep -q '"tiered_bytes"'; }
is_backed_up() { client status --json | grep -q '"uploading":true,"lag_seconds":0,'; }

check_bucket() {
    local location=$1 fast='--bucket-interval 1s --min-deadline 1s'
    install_archive
    zue-server check-bucket "$location/check"
    # shellcheck disable=SC2086 # fast has several words
    start_server 9001 "$scratch/data" --bucket "$location/first" $fast
    client topic create orders remote.storage.enable=true local.retention.ms=1s segment.ms=1s
    store_records
    eventually is_tiered
    eventually is_backed_up
    stop_server
    zue-server verify "$location/first"
    zue-server restore "$location/first" "$scratch/restored"
    # shellcheck disable=SC2086
    start_server 9001 "$scratch/restored" --bucket "$location/second" --former-bucket "$location/first" $fast
    check_records
}

case ${1:-} in
archive | docker | kind | bucket) "check_$1" "${@:2}" ;;
*) echo 'usage: .ci/smoke.sh archive | docker | kind | bucket URL' >&2 && exit 2 ;;
esac
echo "the check $1 has passed"
