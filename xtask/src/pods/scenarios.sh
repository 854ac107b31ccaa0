#!/usr/bin/env bash
# Tests the Helm chart, with the commands of docs/operations/containers.md where it has some.
#
#   KUBECONFIG=FILE IMAGE=NAME:TAG PROGRAMS=DIRECTORY scenarios.sh
#
# It uses two new namespaces, and deletes them at its end. One has the cluster, and the other one a
# client that writes all the time, each time with a new process.
set -euo pipefail

root=$(cd "$(dirname "$0")/../../.." && pwd)
readonly GUIDE=$root/docs/operations/containers.md
readonly SERVERS=raft-kv-test-$RANDOM
readonly CLIENTS=$SERVERS-clients
readonly SERVICE=raft-kv-client.$SERVERS.svc:7101
export PATH=$PROGRAMS:$PATH
unset "${!RAFT_@}"

# The commands of the guide name no namespace.
kubectl() { command kubectl --namespace $SERVERS "$@"; }
helm() { command helm --namespace $SERVERS "$@"; }
upgrade() { helm upgrade raft-kv packaging/helm/raft-kv --reuse-values "$@" > /dev/null; }
client() { kubectl --namespace $CLIENTS exec client -- raft-cli --tls-dir /tls "$@"; }

fail() {
  echo "error: $*" >&2
  exit 1
}

clean_up() {
  local status=$?
  set +e
  jobs -p | xargs -r kill 2> /dev/null
  if [ $status != 0 ]; then
    kubectl get pods,pvc,configmaps
    for pod in $(kubectl get pods -o name); do
      echo "── $pod"
      kubectl logs "$pod" --tail 20
    done
  fi

  command kubectl delete namespace $SERVERS $CLIENTS --wait=false > /dev/null
  rm -rf "$directory"
}

await() {
  local deadline=$((SECONDS + 300))
  until "$@" &> last-attempt; do
    [ $SECONDS -lt $deadline ] || fail "timed out: $*: $(cat last-attempt)"
    sleep 2
  done
}

# Runs the first block of commands after a heading of the guide.
follow_guide() {
  local commands
  commands=$(awk -v heading="$1" '
    $0 == heading { found = 1 }
    inside && /^```$/ { exit }
    inside { print }
    found && /^```bash$/ { inside = 1 }' "$GUIDE")
  [ -n "$commands" ] || fail "the guide has no commands after $1"
  eval "$commands"
}

# Succeeds if there are $1 members, all of which vote and have a ready pod.
has_voters() {
  [ "$(client --endpoints $SERVICE member list | grep -c ' voter$')" = "$1" ] &&
    [ "$(client --endpoints $SERVICE member list | grep -c :7101)" = "$1" ] &&
    [ "$(kubectl get statefulset raft-kv -o jsonpath='{.status.replicas}/{.status.readyReplicas}')" = "$1/$1" ] &&
    client --endpoints $SERVICE health --all
}

# Writes through $1 until the file `stop` exists.
write() {
  while [ ! -e stop ]; do
    local key=written/$(date +%s%N)
    if client --endpoints "$1" put "$key" x > /dev/null 2>> failed; then
      echo "$key" >> acknowledged
    else
      echo "$key failed" >> failed
    fi
    sleep 0.2
  done
}

check_nothing_is_lost() {
  client --endpoints $SERVICE --timeout 1m ls written/ | sort > stored
  local lost
  lost=$(sort acknowledged | comm -23 - stored | wc -l)
  [ "$lost" = 0 ] || fail "$lost acknowledged writes are lost"
}

# Runs a scenario while one client writes through the Service, and one through the names of the pods.
under_writes() {
  echo "── $*"
  local begun=$SECONDS before
  before=$(wc -l < acknowledged)
  rm -f stop
  : > failed
  write $SERVICE &
  write "$(echo raft-kv-{1,2,3}.raft-kv.$SERVERS.svc:7101 | tr ' ' ,)" &

  "$@"
  touch stop
  wait

  check_nothing_is_lost
  local count=$(($(wc -l < acknowledged) - before))
  echo "$((SECONDS - begun)) s, $count writes, $(grep -c ' failed$' failed || true) failed, none lost"
  [ $count -gt 0 ] || fail "nothing was written"
  [ ! -s failed ] || fail "writes have failed: $(cat failed)"
}

install() {
  echo "── install"
  kubectl create namespace $SERVERS > /dev/null
  kubectl create namespace $CLIENTS > /dev/null
  ln -s "$root/packaging" packaging

  # The guide is for the namespace `default`.
  eval "$(grep -e '^raft-cli certs ' -e '^kubectl create secret ' "$GUIDE" |
    sed "s/[.]default[.]/.$SERVERS./g")" > /dev/null
  # Five pods must fit on a small machine.
  helm install raft-kv packaging/helm/raft-kv --wait --timeout 10m \
    --set "image.repository=${IMAGE%:*},image.tag=${IMAGE##*:}" \
    --set resources.requests.cpu=50m,resources.requests.memory=64Mi > /dev/null
  ! kubectl get configmap raft-kv-bootstrap &> /dev/null || fail "empty nodes can still bootstrap"

  kubectl --namespace $CLIENTS create secret generic admin --from-file=certs/admin > /dev/null
  kubectl --namespace $CLIENTS create -f - > /dev/null << END
---
{apiVersion: v1, kind: Pod, metadata: {name: client},
 spec: {securityContext: {fsGroup: 65532}, terminationGracePeriodSeconds: 1,
  volumes: [{name: tls, secret: {secretName: admin, defaultMode: 0440}}],
  containers: [{name: client, image: "$IMAGE", command: [raft-cli, shell], stdin: true,
   volumeMounts: [{name: tls, mountPath: /tls}]}]}}
END
  await has_voters 3
  : > acknowledged
}

delete_pod_of_leader() {
  local leader
  leader=$(client --endpoints $SERVICE leader | grep -o 'raft-kv-[0-9]' | head -n 1)
  kubectl delete pod "$leader" > /dev/null
  await has_voters 3
}

delete_volumes() {
  for id in "$@"; do
    kubectl delete pvc "data-raft-kv-$id" --wait=false > /dev/null
  done
  kubectl delete pod "${@/#/raft-kv-}" > /dev/null
}

roll_out() {
  upgrade --set-string "podAnnotations.rollout=$RANDOM"
  kubectl rollout status statefulset raft-kv --timeout 10m > /dev/null
  await has_voters 3
}

# The rollout begins with pod 3, so it has to wait until node 1 is readmitted.
lose_volume_and_roll_out() {
  delete_volumes 1
  roll_out
}

scale() {
  upgrade --set "replicas=$1"
  await has_voters "$1"
}

roll_back() {
  helm rollback raft-kv > /dev/null
  await has_voters 3
}

create_claim() {
  kubectl create -f - > /dev/null << END
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
END
}

back_up() {
  create_claim backups
  upgrade --set backup.claimName=backups
  kubectl create job backup --from cronjob/raft-kv-backup > /dev/null
  kubectl wait job/backup --for condition=Complete --timeout 5m > /dev/null

  follow_guide "### Back up" > /dev/null
}

logs() {
  kubectl logs raft-kv-1 | grep "$1"
}

check_no_write_is_accepted() {
  # Longer than a readmission or a bootstrap would take.
  sleep 60
  for id in 1 2 3; do
    ! client --endpoints "raft-kv-$id.raft-kv.$SERVERS.svc:7101" put unexpected x &> /dev/null ||
      fail "node $id accepts a write without a quorum"
  done
}

lose_quorum_and_recover() {
  echo "── lose two of three volumes, and recover"
  delete_volumes 2 3
  await logs 'disaster recovery.*raft-kv recover'
  check_no_write_is_accepted

  follow_guide "### Stop the nodes" > /dev/null
  follow_guide "### Recover after quorum loss" > /dev/null
  BACKUP=recovered-1.snap
  OLD=$(raft-cli -o json snapshot verify $BACKUP | grep -oP '"cluster":"\K[^"]+')

  create_claim data-raft-kv-other-1
  follow_guide "### Restore a backup" > /dev/null
  kubectl get pvc data-raft-kv-other-1 > /dev/null || fail "the restore deletes another release's volume"

  follow_guide "### Start the nodes again" > /dev/null
  await has_voters 3
  check_nothing_is_lost
}

lose_all_volumes() {
  echo "── lose all volumes"
  delete_volumes 1 2 3
  await logs 'restore a backup'
  check_no_write_is_accepted
}

directory=$(mktemp -d)
cd "$directory"
trap clean_up EXIT

"$root/xtask/src/pods/manifest.sh" | diff - "$root/docs/kubernetes.yml" ||
  fail "docs/kubernetes.yml is out of date; see xtask/src/pods/manifest.sh"

install
! upgrade --set replicas=2 2> /dev/null || fail "the chart scales below three voters"
under_writes delete_pod_of_leader
under_writes lose_volume_and_roll_out
# The second time, nodes 4 and 5 find the volumes of removed members.
under_writes scale 5
under_writes scale 3
under_writes scale 5
under_writes roll_back
under_writes back_up
lose_quorum_and_recover
lose_all_volumes
echo "Passed."
