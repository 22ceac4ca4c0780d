#!/bin/sh
# Restarts the replicas whose pods are older than their StatefulSet's template, one at a time.
# A pod stops only if `nbdctl node ok-to-stop` and the disruption budget both allow it.
#
# nbdctl must reach the control API of the same cluster; see docs/UPGRADE.md. The script waits
# without a limit. It is safe to interrupt it, and to run it again.
set -eu

case $#:${1-} in
    0: | 1:[a-z0-9]*) namespace=${1-cinderblock} ;;
    *) echo "usage: $0 [NAMESPACE]" >&2 && exit 2 ;;
esac
# The exit code of `nbdctl node ok-to-stop` if a shard needs the node.
NOT_SAFE=3

# get JSONPATH OBJECT...
get() {
    path=$1
    shift
    kubectl --namespace "$namespace" get --ignore-not-found --output "jsonpath=$path" "$@"
}

# wait_for VALUE JSONPATH OBJECT. Unlike `kubectl wait`, it outlasts the replacement of the object.
wait_for() {
    while :; do
        value=$(get "$2" "$3") || exit
        [ "$value" != "$1" ] || return 0
        sleep 1
    done
}

# evict POD NODE. Fails if the pod must not stop yet. Any other error ends the script.
evict() {
    nbdctl node ok-to-stop "$2" || case $? in
        "$NOT_SAFE") return 1 ;;
        *) exit 1 ;;
    esac
    answer=$(
        printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$1" |
            kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" --filename - 2>&1
    ) && return
    echo "$1: $answer" >&2
    case $answer in
        *TooManyRequests*) return 1 ;;
        *) exit 1 ;;
    esac
}

# update STATEFULSET. Tries each outdated pod once, and clears is_done if there is one.
update() {
    object=statefulset/$1
    # The status names the new revision only after the controller has seen the new template.
    generation=$(get '{.metadata.generation}' "$object")
    wait_for "$generation" '{.status.observedGeneration}' "$object"
    revision=$(get '{.status.updateRevision}' "$object")
    # A StatefulSet is one node in the Helm chart, and one shard in the plain manifests.
    node=$(get '{.metadata.labels.cinderblock/node}' "$object")
    if [ -n "$node" ]; then
        pods=cinderblock/node=$node
    else
        pods=cinderblock/shard=$(get '{.metadata.labels.cinderblock/shard}' "$object")
    fi
    service=$(get '{.spec.serviceName}' "$object")
    replicas=$(get '{.spec.replicas}' "$object")
    ready='{.metadata.labels.controller-revision-hash} {.status.conditions[?(@.type=="Ready")].status}'
    outdated=$(get '{.items[*].metadata.name}' pods \
        --selector "$pods,controller-revision-hash!=$revision")
    for pod in $outdated; do
        is_done=false
        if evict "$pod" "${node:-$pod.$service}"; then
            echo "waiting until the new $pod is ready"
            wait_for "$revision True" "$ready" "pod/$pod"
            # A pod is available after minReadySeconds, so an early crash stops the update.
            wait_for "$replicas" '{.status.availableReplicas}' "$object"
        else
            sleep 5
        fi
    done
}

sets=$(get '{.items[*].metadata.name}' statefulsets --selector app.kubernetes.io/name=nbd-replica)
if [ -z "$sets" ]; then
    echo "the namespace $namespace has no replicas; check its name and the context of kubectl" >&2
    exit 1
fi
# Try each pod in turn. If one is down, only that one may stop, and the update may repair it.
is_done=false
until "$is_done"; do
    is_done=true
    for name in $sets; do
        update "$name"
    done
done
echo "all replicas have the current template"
