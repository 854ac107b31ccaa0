#!/usr/bin/env bash
# Tests the Helm chart, with the commands of docs/operations/containers.md where it has some.
#
#   KUBECONFIG=FILE IMAGE=NAME:TAG PROGRAMS=DIRECTORY scenarios.sh SUITE...
#
# Each function test_SUITE is a suite, with underscores for its hyphens. Upgrades need OLD_CHART,
# OLD_MANIFEST and OLD_IMAGE, of the previous release. Namespaces are copied only if kubernetes.sh
# has set VOLUMES.
#
# Each suite uses new namespaces, and deletes them at its end. One has the cluster, and another one a
# client that writes all the time, each time with a new process.
set -euo pipefail

if [ $# -gt 1 ]; then
  for suite in "$@"; do bash "$0" "$suite"; done
  exit
fi

root=$(cd "$(dirname "$0")/../../.." && pwd)
readonly GUIDE=$root/docs/operations/containers.md
readonly SERVERS=raft-kv-test-$RANDOM
readonly CLIENTS=$SERVERS-clients
readonly COPY=$SERVERS-copy
readonly SERVICE=raft-kv-client.$SERVERS.svc:7101
export PATH=$PROGRAMS:$PATH
unset "${!RAFT_@}"

# A release that began with the chart of 0.2.0 still has the namespace in its member addresses.
readonly QUALIFIED=qualifiedNames=true

# The commands of the guide name no namespace.
namespace=$SERVERS
kubectl() { command kubectl --namespace $namespace "$@"; }
helm() { command helm --namespace $namespace "$@"; }
in_copy() { namespace=$COPY "$@"; }
upgrade() { helm upgrade raft-kv packaging/helm/raft-kv --reuse-values "$@" > /dev/null; }
client() { kubectl --namespace $CLIENTS exec client -- raft-cli --tls-dir /tls "$@"; }
client_in_pod() { kubectl exec raft-kv-1 -- raft-cli --tls-dir /tls "$@"; }

fail() {
  echo "error: $*" >&2
  exit 1
}

clean_up() {
  local status=$?
  set +e
  jobs -p | xargs -r kill 2> /dev/null
  if [ $status != 0 ]; then
    for namespace in $SERVERS $COPY; do
      kubectl get pods,pvc,configmaps
      for pod in $(kubectl get pods -o name); do
        echo "── $namespace: $pod"
        kubectl logs "$pod" --tail 20
      done
    done
  fi

  command kubectl delete namespace $SERVERS $CLIENTS $COPY --ignore-not-found --wait=false > /dev/null
  rm -rf "$directory"
}

await() {
  local deadline=$((SECONDS + 300))
  until "$@" &> last-attempt; do
    [ $SECONDS -lt $deadline ] || fail "timed out: $*: $(cat last-attempt)"
    sleep 2
  done
}

has_no_pod_of() {
  local uids
  uids=$(kubectl get pods -o jsonpath='{.items[*].metadata.uid}') && ! grep -F "$1" <<< "$uids"
}

# Deletes pods, and waits until they are gone. kubectl's own wait may miss that a StatefulSet has
# replaced a pod, and then never ends.
delete_pods() {
  local uids
  uids=$(kubectl get pod "$@" --no-headers -o custom-columns=:metadata.uid)
  kubectl delete pod "$@" --wait=false > /dev/null
  await has_no_pod_of "$uids"
}

# Runs the first block of commands after a heading of the guide, without the text $2.
follow_guide() {
  local commands
  commands=$(awk -v heading="$1" '
    $0 == heading { found = 1 }
    inside && /^```$/ { exit }
    inside { print }
    found && /^```bash$/ { inside = 1 }' "$GUIDE")
  [ -n "$commands" ] || fail "the guide has no commands after $1"
  [[ $commands == *"${2-}"* ]] || fail "the commands after $1 do not contain $2"
  eval "${commands/"${2-}"/}"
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

# Prints the chart's values for the image $1. Five pods must fit on a small machine.
values() {
  echo "image.repository=${1%:*},image.tag=${1##*:},resources.requests.cpu=50m,resources.requests.memory=64Mi"
}

create_namespaces() {
  kubectl create namespace $SERVERS > /dev/null
  kubectl create namespace $CLIENTS > /dev/null
  ln -s "$root/packaging" packaging

  # The guide is for the namespace `default`.
  eval "$(grep -e '^raft-cli certs ' -e '^kubectl create secret ' "$GUIDE" |
    sed "s/[.]default[.]/.$SERVERS./g")" > /dev/null

  kubectl --namespace $CLIENTS create secret generic admin --from-file=certs/admin > /dev/null
  kubectl --namespace $CLIENTS create -f - > /dev/null << END
---
{apiVersion: v1, kind: Pod, metadata: {name: client},
 spec: {securityContext: {fsGroup: 65532}, terminationGracePeriodSeconds: 1,
  volumes: [{name: tls, secret: {secretName: admin, defaultMode: 0440}}],
  containers: [{name: client, image: "$IMAGE", command: [raft-cli, shell], stdin: true,
   resources: {requests: {cpu: 50m}}, volumeMounts: [{name: tls, mountPath: /tls}]}]}}
END
  : > acknowledged
}

check_bootstrap_is_over() {
  ! kubectl get configmap raft-kv-bootstrap &> /dev/null || fail "empty nodes can still bootstrap"
}

# Installs the chart $1 with the image $2, and passes the remaining arguments to Helm.
install() {
  echo "── install $2"
  create_namespaces
  helm install raft-kv "$1" --wait --timeout 10m --set "$(values "$2")" "${@:3}" > /dev/null
  check_bootstrap_is_over
  await has_voters 3
}

delete_pod_of_leader() {
  local leader
  leader=$(client --endpoints $SERVICE leader | grep -o 'raft-kv-[0-9]' | head -n 1)
  delete_pods "$leader"
  await has_voters 3
}

delete_volumes() {
  for id in "$@"; do
    kubectl delete pvc "data-raft-kv-$id" --wait=false > /dev/null
  done
  delete_pods "${@/#/raft-kv-}"
}

finish_rollout() {
  kubectl rollout status statefulset raft-kv --timeout 10m > /dev/null
  await has_voters 3
}

roll_out() {
  upgrade --set-string "podAnnotations.rollout=$RANDOM"
  finish_rollout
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

# The hook has changed the voters, but Helm has not changed the pods.
undo_interrupted_scaling() {
  client --endpoints $SERVICE member remove 5 > /dev/null
  scale 5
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

check_backup_secret() {
  kubectl get cronjob raft-kv-backup -o yaml | grep "secretName: $1\$" > /dev/null ||
    fail "the backup job does not have the secret $1"
}

# The first attempt lacks the secret, and its error says how to create it.
schedule_backups() {
  create_claim backups
  kubectl delete secret raft-kv-backup > /dev/null
  ! upgrade --set backup.claimName=backups 2> advice || fail "the backup job needs no secret"
  eval "$(grep -oP '`\K[^`]+(?=`)' advice)" > /dev/null

  upgrade --set backup.claimName=backups
  check_backup_secret raft-kv-backup
}

run_backup_job() {
  kubectl create job backup --from cronjob/raft-kv-backup > /dev/null
  kubectl wait job/backup --for condition=Complete --timeout 5m > /dev/null
}

back_up() {
  schedule_backups
  run_backup_job

  follow_guide "### Back up" > /dev/null
}

check_authentication_is_enabled() {
  client --endpoints $SERVICE access show | grep -q '^closed' || fail "every certificate has full access"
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

# Turns the volume of node 1 into a backup, and sets the variables that the guide's restore needs.
stop_and_recover() {
  follow_guide "### Stop the nodes" > /dev/null
  follow_guide "### Recover after quorum loss" > /dev/null
  BACKUP=recovered-1.snap
  OLD=$(raft-cli -o json snapshot verify $BACKUP | grep -oP '"cluster":"\K[^"]+')
}

lose_quorum_and_recover() {
  echo "── lose two of three volumes, and recover"
  delete_volumes 2 3
  await logs 'disaster recovery.*raft-kv recover'
  check_no_write_is_accepted

  stop_and_recover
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

# Prints the directory of the claim $1.
volume_path() {
  kubectl wait "pvc/$1" --for 'jsonpath={.status.phase}=Bound' --timeout 2m > /dev/null
  echo "$VOLUMES/$(kubectl get pvc "$1" -o jsonpath='{.spec.volumeName}')"
}

# Helm 4 changes only fields that it manages.
create_in_copy() {
  in_copy kubectl apply --server-side --field-manager helm -f - > /dev/null
}

# Copies objects, without the fields that Kubernetes has assigned to them.
copy_objects() {
  kubectl get "$@" -o yaml |
    kubectl patch --local -f - -o json --type merge --patch '{"status": null,
      "metadata": {"namespace": null, "uid": null, "resourceVersion": null}}' |
    create_in_copy
}

# Copies the namespace as a backup tool does, with Helm's records, but does not start its pods yet.
# No client may write meanwhile, because `cp` is not atomic.
copy_namespace() {
  kubectl create namespace $COPY > /dev/null
  copy_objects secrets,cronjobs,poddisruptionbudgets
  copy_objects configmap/raft-kv-members service/raft-kv
  # This Service needs an IP address of its own.
  kubectl get service raft-kv-client -o yaml |
    sed -E '/^  (namespace:|uid:|resourceVersion:|clusterIPs?:|- [0-9])/d' |
    create_in_copy

  for claim in data-raft-kv-{1,2,3}; do
    in_copy create_claim $claim
    in_copy kubectl label pvc $claim app=raft-kv > /dev/null
    cp -a "$(volume_path $claim)/." "$(in_copy volume_path $claim)"
  done
}

check_copy_is_isolated() {
  local key=isolated/$RANDOM
  await in_copy client_in_pod --endpoints raft-kv-client:7101 health --all
  in_copy client_in_pod --endpoints raft-kv-client:7101 put $key copy --if-absent > /dev/null
  client --endpoints $SERVICE put $key original --if-absent > /dev/null ||
    fail "a write to the copy has reached the original"
  [ "$(client --endpoints raft-kv-client.$COPY.svc:7101 get $key)" = copy ] ||
    fail "a client in a third namespace does not read from the copy"
  await has_voters 3
}

start_copy() {
  copy_objects statefulset/raft-kv
  check_copy_is_isolated
}

run_jobs_in_copy() {
  in_copy follow_guide "### Rehearse in another namespace" > /dev/null
  in_copy client_in_pod --endpoints raft-kv-client:7101 put only-in-copy x > /dev/null
  in_copy create_claim backups
  in_copy run_backup_job
  grep -rq only-in-copy "$(in_copy volume_path backups)" || fail "the copy backs up the original"

  in_copy upgrade --set replicas=4
  in_copy client_in_pod --endpoints raft-kv-client:7101 member list | grep raft-kv-4 > /dev/null
  has_voters 3 > /dev/null || fail "scaling the copy has changed the original"
  in_copy upgrade --set replicas=3
  [ "$(in_copy client_in_pod --endpoints raft-kv-client:7101 member list | grep -c :7101)" = 3 ] ||
    fail "the copy has kept a member without a pod"
}

give_copy_new_cluster_id() {
  in_copy stop_and_recover
  in_copy follow_guide "### Restore a backup" '--retire "$OLD"' > /dev/null
  in_copy follow_guide "### Start the nodes again" > /dev/null
  check_copy_is_isolated

  # In the original's namespace, the member addresses of the copy resolve to the original's pods.
  for id in 1 2 3; do
    client_in_pod --endpoints raft-kv-$id.raft-kv.$COPY.svc:7101 get only-in-copy > /dev/null ||
      fail "a client beside the original does not stay with the copy"
  done
}

# These copies dial the original pods, also while one of those restarts.
start_copy_with_qualified_names() {
  copy_objects statefulset/raft-kv
  for id in 1 2 3; do
    await in_copy kubectl wait pod/raft-kv-$id --for 'jsonpath={.status.containerStatuses[0].started}=true'
  done
  delete_pod_of_leader

  [ -z "$(in_copy kubectl get statefulset raft-kv -o jsonpath='{.status.readyReplicas}')" ] ||
    fail "a copy takes part in the original cluster"
  command kubectl delete namespace $COPY > /dev/null
}

# Checks that both the membership and the settings of the pods have addresses in the domain $1.
check_domain() {
  local expected members settings
  expected=$(echo raft-kv-{1,2,3}."$1":7101)
  members=$(client --endpoints $SERVICE member list | grep -o 'raft-kv-[^ ]*:7101' | xargs)
  settings=$(kubectl get configmap raft-kv-members -o jsonpath='{.data.RAFT_KV_CLUSTER}' |
    grep -o 'raft-kv-[^,]*' | xargs)
  [ "$members" = "$expected" ] || fail "the members are $members, and not $expected"
  [ "$settings" = "$expected" ] || fail "the pods are set to $settings, and not $expected"
}

upgrade_without_reusing_values() {
  helm upgrade raft-kv packaging/helm/raft-kv --set "$(values "$IMAGE")" "$@" > /dev/null
}

upgrade_from_old_chart() {
  upgrade
  check_domain raft-kv.$SERVERS.svc
  roll_back

  upgrade_without_reusing_values --set backup.claimName=backups
  finish_rollout
  check_domain raft-kv.$SERVERS.svc

  # This cluster has no user `backup`, so the job keeps the certificate of the nodes.
  check_backup_secret raft-kv-tls
  create_claim backups
  run_backup_job
}

# Applies the manifest on standard input, with the image $1 and the resources of `values`.
apply_manifest() {
  sed -e "s|image: raft-kv:.*|image: $1|" \
    -e '/requests:/,+2 { s/cpu: .*/cpu: 50m/; s/memory: .*/memory: 64Mi/; }' |
    kubectl apply -f - > /dev/null
}

upgrade_from_old_manifest() {
  sed '/RAFT_KV_JOIN:/s/false/true/' "$root/docs/kubernetes.yml" | apply_manifest "$IMAGE"
  finish_rollout
  check_domain raft-kv
}

migrate_addresses() {
  follow_guide "### Remove the namespace from member addresses" > /dev/null
  ! helm rollback raft-kv &> /dev/null || fail "a rollback restores the old addresses"
  roll_back
  check_domain raft-kv

  upgrade_without_reusing_values
  delete_pod_of_leader
  check_domain raft-kv
}

# Applies the chart as a pipeline without Helm releases does, with these arguments.
render_and_apply() {
  helm template raft-kv packaging/helm/raft-kv --set "$(values "$IMAGE")" "$@" |
    kubectl apply -f - > /dev/null
}

# Without access to Kubernetes, the chart cannot choose the secret of the backup job.
back_up_by_rendering() {
  local settings=bootstrap=true,backup.claimName=backups
  ! helm template raft-kv packaging/helm/raft-kv --set $settings &> advice ||
    fail "the backup job needs no secret"
  render_and_apply --set "$settings,$(grep -oP ' set \Kbackup[^,]+' advice)"
  check_backup_secret raft-kv-backup
  create_claim backups
  run_backup_job
}

check_empty_nodes_only_join() {
  check_bootstrap_is_over
  [ "$(kubectl get configmap raft-kv-members -o jsonpath='{.data.RAFT_KV_JOIN}')" = true ] ||
    fail "empty nodes can bootstrap"
}

apply_my_values() {
  helm template raft-kv packaging/helm/raft-kv --values my-values.yaml | kubectl apply -f - > /dev/null
  kubectl rollout status statefulset raft-kv --timeout 10m > /dev/null
}

upgrade_by_rendering() {
  identity > before
  helm get values raft-kv --output yaml |
    sed -e "s|repository: .*|repository: ${IMAGE%:*}|" -e "s|tag: .*|tag: \"${IMAGE##*:}\"|" > my-values.yaml
  printf '%s\n' "bootstrap: false" "fullnameOverride: raft-kv" >> my-values.yaml
  apply_my_values
  await has_voters 3

  [ "$(kubectl get pod raft-kv-1 -o jsonpath='{.spec.containers[0].image}')" = "$IMAGE" ] ||
    fail "the pods still have the old image"
  check_identity_is_kept
  check_domain raft-kv.$SERVERS.svc
  check_empty_nodes_only_join
}

migrate_addresses_by_rendering() {
  follow_guide "### Remove the namespace from member addresses" \
    "helm upgrade raft-kv packaging/helm/raft-kv --reuse-values --set qualifiedNames=false" > /dev/null
  sed -i 's/qualifiedNames: true/qualifiedNames: false/' my-values.yaml
  apply_my_values
  delete_pod_of_leader
  check_domain raft-kv
}

# The value `bootstrap` is still true. Node 1 keeps the empty nodes from forming a second cluster.
lose_volumes_with_bootstrap_enabled() {
  echo "── lose two of three volumes, with bootstrap=true"
  delete_volumes 2 3
  await logs 'disaster recovery.*raft-kv recover'
  check_no_write_is_accepted
}

count_updated_pods() {
  local revision
  revision=$(kubectl get statefulset raft-kv -o jsonpath='{.status.updateRevision}')
  kubectl get pods --selector "controller-revision-hash=$revision" -o name | wc -l
}

is_broken() {
  kubectl get pod "$1" | grep -E 'Err|BackOff'
}

# The first attempt has a mistyped image, and the second one an option that the nodes reject.
correct_failed_install() {
  echo "── correct a failed installation"
  local attempt=(helm upgrade --install raft-kv packaging/helm/raft-kv --set "$(values "$IMAGE")")
  for mistake in image.repository=localhost/typo 'extraArgs={--typo}'; do
    ! "${attempt[@]}" --set "$mistake" --timeout 30s &> /dev/null || fail "$mistake has succeeded"
  done

  "${attempt[@]}" --wait --timeout 10m > /dev/null
  check_bootstrap_is_over
  await has_voters 3
}

break_rollout() {
  upgrade --set 'extraArgs={--typo}'
  await is_broken raft-kv-3
}

# Pod 3 is broken, and the next rollout begins with it.
correct_broken_rollout() {
  break_rollout
  upgrade --set-json 'extraArgs=[]'
  finish_rollout
}

# Pod 1 is broken, and a rollout would restart pod 3 first.
correct_broken_pod() {
  kubectl set image pod/raft-kv-1 raft-kv=docker.io/library/typo:1 > /dev/null
  await is_broken raft-kv-1

  upgrade --set-string "podAnnotations.rollout=$RANDOM"
  # A rollout would have begun by now.
  sleep 10
  [ "$(count_updated_pods)" = 0 ] || fail "the upgrade has restarted a pod"

  delete_pods raft-kv-1
  await has_voters 3
  [ "$(count_updated_pods)" = 1 ] || fail "pod 1 lacks the new settings"
  upgrade
  finish_rollout
}

# Pod 1 cannot be created, so only the time tells that it does not return.
correct_missing_pod() {
  kubectl create quota no-pods --hard pods=0 > /dev/null
  await kubectl wait quota/no-pods --for 'jsonpath={.status.hard.pods}=0'
  delete_pods raft-kv-1

  local attempt=(upgrade --set-string "podAnnotations.rollout=$RANDOM" --timeout 20s)
  ! "${attempt[@]}" 2> /dev/null || fail "the upgrade has not waited for pod 1"
  "${attempt[@]}"
  [ "$(count_updated_pods)" = 0 ] || fail "the upgrade has restarted a pod"

  kubectl delete quota no-pods > /dev/null
  await has_voters 3
}

correct_cluster_without_quorum() {
  echo "── correct the settings of a cluster without a quorum"
  break_rollout
  delete_pods raft-kv-{1,2}

  upgrade --set-json 'extraArgs=[]'
  # Crashed pods are replaced so quickly that kubectl may miss their deletion, and wait forever.
  kubectl delete pod --selector app=raft-kv --wait=false > /dev/null
  await has_voters 3
  check_nothing_is_lost
}

# Prints what an upgrade must keep.
identity() {
  kubectl get statefulsets,services,poddisruptionbudgets,pvc --no-headers \
    -o custom-columns=NAME:.metadata.name,UID:.metadata.uid,SELECTOR:.spec.selector
}

# Compares with the output of `identity` in the file `before`.
check_identity_is_kept() {
  identity | diff before - || fail "the upgrade has changed names, selectors or volumes"
}

shop_client() {
  kubectl exec shop-1 -- raft-cli --tls-dir /tls --endpoints shop-client:7101 --timeout 1m "$@"
}

# Like `values`, but for the release `shop`, which uses the certificate of the release `raft-kv`.
shop_values() {
  echo "tls.secretName=raft-kv-tls,$(values "$1")"
}

# Installs the previous release with the names and addresses that the chart of 0.2.0 has given it.
install_old_shop() {
  helm install shop "$OLD_CHART" --wait --timeout 10m --set "$(shop_values "$OLD_IMAGE")" \
    --set fullnameOverride=shop,$QUALIFIED > /dev/null
  await shop_client put kept x
}

check_shop_has_data() {
  kubectl rollout status statefulset shop --timeout 10m > /dev/null
  await shop_client get kept
}

# Runs the Helm command $1 for the release `shop`, with the remaining arguments.
check_shop_survives() {
  echo "── helm $*"
  helm "$1" shop packaging/helm/raft-kv "${@:2}" > /dev/null
  check_shop_has_data
}

# Without `fullnameOverride`, the chart would create a second, empty cluster named shop-raft-kv.
upgrade_shop_by_rendering() {
  echo "── helm template shop | kubectl apply"
  identity > before
  helm template shop packaging/helm/raft-kv --set "$(shop_values "$IMAGE")" \
    --set bootstrap=false,fullnameOverride=shop,qualifiedNames=true | kubectl apply -f - > /dev/null
  check_shop_has_data
  check_identity_is_kept
}

can_copy_volumes() {
  if [ -z "${VOLUMES-}" ]; then
    echo "── no copy of the namespace: the volumes of this Kubernetes are out of reach"
    return 1
  fi
}

test_lifecycle() {
  "$root/xtask/src/pods/manifest.sh" | diff - "$root/docs/kubernetes.yml" ||
    fail "docs/kubernetes.yml is out of date; see xtask/src/pods/manifest.sh"

  install packaging/helm/raft-kv "$IMAGE"
  ! upgrade --set replicas=2 2> /dev/null || fail "the chart scales below three voters"
  ! upgrade --set fullnameOverride=other 2> /dev/null || fail "an upgrade renames the cluster"
  under_writes delete_pod_of_leader
  under_writes lose_volume_and_roll_out
  # The second time, nodes 4 and 5 find the volumes of removed members.
  under_writes scale 5
  under_writes undo_interrupted_scaling
  under_writes scale 3
  under_writes scale 5
  under_writes roll_back
  under_writes back_up
  check_authentication_is_enabled
  lose_quorum_and_recover
  lose_all_volumes
}

test_copy() {
  can_copy_volumes || exit 0
  install packaging/helm/raft-kv "$IMAGE"
  schedule_backups

  copy_namespace
  under_writes start_copy
  under_writes run_jobs_in_copy
  under_writes give_copy_new_cluster_id
}

test_upgrade() {
  install "$OLD_CHART" "$OLD_IMAGE" --set $QUALIFIED,backup.claimName=backups
  under_writes upgrade_from_old_chart
  if can_copy_volumes; then
    copy_namespace
    under_writes start_copy_with_qualified_names
  fi

  under_writes migrate_addresses
  if can_copy_volumes; then
    copy_namespace
    under_writes start_copy
  fi
}

test_rendered() {
  echo "── helm template | kubectl apply"
  create_namespaces
  render_and_apply --set bootstrap=true
  await has_voters 3
  back_up_by_rendering
  lose_volumes_with_bootstrap_enabled

  render_and_apply --set bootstrap=false
  lose_all_volumes

  echo "── helm template --no-hooks | kubectl apply"
  render_and_apply --set bootstrap=true --no-hooks
  delete_pods --selector app=raft-kv
  await has_voters 3
}

test_rendered_upgrade() {
  install "$OLD_CHART" "$OLD_IMAGE" --set $QUALIFIED
  under_writes upgrade_by_rendering
  under_writes migrate_addresses_by_rendering

  install_old_shop
  upgrade_shop_by_rendering
}

test_manifest() {
  echo "── kubectl apply $OLD_IMAGE"
  create_namespaces
  apply_manifest "$OLD_IMAGE" < "$OLD_MANIFEST"
  await has_voters 3

  under_writes upgrade_from_old_manifest
}

test_repair() {
  create_namespaces
  correct_failed_install
  under_writes correct_broken_rollout
  under_writes correct_broken_pod
  under_writes correct_missing_pod
  correct_cluster_without_quorum
  lose_all_volumes
}

# With each `--reuse-values`, a release of the chart of 0.2.0 still hides all newer defaults.
check_hidden_defaults_apply() {
  helm template shop packaging/helm/raft-kv > rendered \
    --set nameOverride=null,podSecurityContext.fsGroup=null,podSecurityContext.runAsUser=1000680000
  grep -q 'fsGroup: 65532' rendered || fail "one value of podSecurityContext replaces all defaults"
}

# A new release named `shop` would get the name shop-raft-kv, but an existing one keeps `shop`.
test_names() {
  create_namespaces
  check_hidden_defaults_apply
  install_old_shop
  identity > before

  check_shop_survives upgrade --reuse-values --set podSecurityContext.runAsUser=1000680000
  check_shop_survives upgrade --set "$(shop_values "$IMAGE")"
  check_identity_is_kept

  helm uninstall shop --cascade foreground --wait > /dev/null
  check_shop_survives install --timeout 10m --set "qualifiedNames=true,$(shop_values "$IMAGE")"
}

directory=$(mktemp -d)
cd "$directory"
trap clean_up EXIT

"test_${1//-/_}"
echo "Passed: $1"
