#!/usr/bin/env bash
# Runs a command beside a real Kubernetes of one machine, and then removes everything.
#
#   TOOLS=DIRECTORY IMAGE_ARCHIVE=FILE OLD_IMAGE_ARCHIVE=FILE kubernetes.sh COMMAND...
#
# TOOLS keeps the downloads. The command gets KUBECONFIG, kubectl and helm, in IMAGE and OLD_IMAGE the
# names of the imported images, and in VOLUMES a directory with a subdirectory for each volume.
# Kubernetes runs in its own namespaces and cgroups. It has no link to the network of this machine,
# and cannot change its sysctls, firewall or mounts.
set -euo pipefail

readonly ADDRESS=10.88.0.1

download_tools() (
  [ ! -e "$TOOLS/complete" ] || return 0
  mkdir -p "$TOOLS"
  cd "$TOOLS"

  micromamba create -qy -r "$TOOLS/mamba" -p "$TOOLS/conda" -c conda-forge \
    kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm coredns
  apt-get -o APT::Sandbox::User=root download -qq \
    containerd runc containernetworking-plugins catatonit etcd-server
  for package in *.deb; do
    dpkg-deb --extract "$package" debian
  done
  touch complete
)

# Runs this script again, as process 1 of new namespaces, in a child of each of our cgroups.
run_isolated() {
  WORK=$(mktemp -d)
  export WORK
  cgroups=()
  trap clean_up EXIT
  trap 'exit 2' INT TERM

  while IFS=: read -r _ controller path; do
    controller=${controller#name=}
    cgroup=/sys/fs/cgroup/${controller:-unified}${path%/}/kube-$$
    mkdir "$cgroup"
    cgroups+=("$cgroup")
    case $controller in
      cpuset) for file in cpuset.{cpus,mems}; do cat "$cgroup/../$file" > "$cgroup/$file"; done ;;
      memory) echo 4G > "$cgroup/memory.limit_in_bytes" ;;
    esac
  done < /proc/self/cgroup

  (
    for cgroup in "${cgroups[@]}"; do echo $BASHPID > "$cgroup/cgroup.procs"; done
    exec unshare --net --mount --pid --cgroup --uts --ipc --mount-proc --kill-child bash "$0" "$@"
  ) <&0 &
  wait $!
}

# The end of process 1 ends all processes, mounts and links in its namespaces.
clean_up() {
  set +e
  jobs -p | xargs -r kill -9 2> /dev/null
  for cgroup in "${cgroups[@]}"; do
    for _ in {1..50}; do
      find "$cgroup" -depth -type d -delete 2> /dev/null && break
      sleep 0.2
    done
  done
  rm -rf --one-file-system "$WORK"
}

isolate_files() {
  mkdir lib log cni
  mount --bind lib /var/lib
  mount --bind log /var/log
  mount -t tmpfs run /run

  # Only our own cgroups stay visible.
  umount -R /sys/fs/cgroup
  mount -t sysfs -o ro sys /sys
  mount -t tmpfs cgroup /sys/fs/cgroup
  for controller in $(cut -d: -f2 /proc/self/cgroup); do
    mkdir "/sys/fs/cgroup/${controller#name=}"
    mount -t cgroup -o "${controller/name=/none,name=}" cgroup "/sys/fs/cgroup/${controller#name=}"
  done

  # The global sysctls become read-only. The kubelet sees plain files with the values that it wants.
  for directory in /proc/sys/{vm,kernel,fs}; do
    mount --bind -o ro "$directory" "$directory"
  done
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" > "$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
  done

  # This stays inside, because unshare has made all mounts private.
  mount --make-rshared /
}

create_network() {
  ip link set lo up
  ip link add cni0 address 02:00:00:00:00:01 type bridge
  ip address add $ADDRESS/24 dev cni0
  ip link set cni0 up
  ip route add default dev cni0
}

write_configuration() {
  openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out crt -subj /CN=kube \
    -addext subjectAltName=IP:$ADDRESS,IP:10.96.0.1 2> /dev/null
  token=$(openssl rand -hex 16)
  echo "$token,admin,1,system:masters" > tokens
  {
    kubectl config set-cluster test --server https://$ADDRESS:6443 --certificate-authority "$WORK/crt"
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context test --cluster test --user admin
    kubectl config use-context test
  } > /dev/null

  cat > containerd.toml << END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "$TOOLS/debian/usr/lib/cni", conf_dir = "$WORK/cni" }
END

  cat > cni/pods.conf << END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
 "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.88.0.0/24"}}
END

  cat > kubelet.yml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$ADDRESS]
clusterDomain: cluster.local
resolvConf: ""
protectKernelDefaults: true
oomScoreAdj: 0
failSwapOn: false
volumePluginDir: $WORK/plugins
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 100Mi}
END

  # Names are cached for 30 seconds, as in many real clusters.
  cat > Corefile << END
. {
  bind $ADDRESS
  kubernetes cluster.local in-addr.arpa {
    kubeconfig $KUBECONFIG test
    ttl 30
  }
  cache 30
}
END
}

start() {
  "$@" > "log/$1.log" 2>&1 < /dev/null &
}

await() {
  for _ in {1..180}; do
    "$@" &> /dev/null && return
    sleep 1
  done
  tail -n 5 log/*.log >&2
  echo "error: Kubernetes did not start: $*" >&2
  exit 2
}

# Each pod has a container that only keeps its namespaces. No registry can be reached for its image.
import_pause_image() (
  mkdir pause
  cd pause
  tar -cf layer.tar -C "$TOOLS/debian" usr/bin/catatonit
  cat > config.json << END
{"architecture": "$architecture", "os": "linux", "config": {"Entrypoint": ["/usr/bin/catatonit", "-P"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c-64)"]}}
END
  echo '[{"Config": "config.json", "RepoTags": ["pause:1"], "Layers": ["layer.tar"]}]' > manifest.json
  tar -c manifest.json config.json layer.tar | ctr -n k8s.io images import - > /dev/null
)

# Imports the archive $1 as the image $2. Until the version is raised, both archives use the same tag.
import_image() {
  ctr -n k8s.io images import "$1"
  local imported
  imported=$(ctr -n k8s.io images list --quiet | grep 'raft-kv:[0-9]')
  ctr -n k8s.io images tag "$imported" "$2"
  ctr -n k8s.io images remove "$imported"
}

start_kubernetes() {
  start etcd --data-dir etcd --unsafe-no-fsync
  start containerd --config containerd.toml
  start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $ADDRESS \
    --tls-cert-file crt --tls-private-key-file key --token-auth-file tokens \
    --authorization-mode RBAC --service-account-key-file crt \
    --service-account-signing-key-file key --service-account-issuer https://kube \
    --service-cluster-ip-range 10.96.0.0/24 --kubelet-preferred-address-types InternalIP

  await ctr version
  import_pause_image
  export IMAGE=docker.io/library/raft-kv:new OLD_IMAGE=docker.io/library/raft-kv:old
  import_image "$IMAGE_ARCHIVE" $IMAGE > /dev/null
  import_image "$OLD_IMAGE_ARCHIVE" $OLD_IMAGE > /dev/null

  await kubectl get --raw /readyz
  start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --root-ca-file crt \
    --service-account-private-key-file key --flex-volume-plugin-dir "$WORK/plugins"
  start kube-scheduler --kubeconfig kubeconfig --leader-elect=false
  start kubelet --kubeconfig kubeconfig --config kubelet.yml --node-ip $ADDRESS
  start kube-proxy --kubeconfig kubeconfig --conntrack-max-per-core 0 --oom-score-adj 0 \
    --cluster-cidr 10.88.0.0/24
  start coredns
  await kubectl wait node/node --for condition=Ready --timeout 0
}

# Each volume is a directory, and is used only once.
create_volumes() {
  export VOLUMES=$WORK/volumes
  for number in {1..100}; do
    mkdir -p "$VOLUMES/volume-$number"
    cat << END
---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: volume-$number},
 spec: {capacity: {storage: 10Gi}, accessModes: [ReadWriteOnce], local: {path: $VOLUMES/volume-$number},
  nodeAffinity: {required: {nodeSelectorTerms:
   [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node]}]}]}}}}
END
  done | kubectl create -f - > /dev/null
}

if [ $$ != 1 ]; then
  if ! command -v micromamba ip iptables openssl | wc -l | grep -qx 4; then
    echo "error: install micromamba, and the packages iproute2, iptables and openssl" >&2
    exit 2
  fi
  download_tools
  run_isolated "$@"
  exit
fi

architecture=$(dpkg --print-architecture)
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
export PATH=$TOOLS/conda/bin:$TOOLS/debian/usr/bin:$TOOLS/debian/usr/sbin:$PATH
export KUBECONFIG=$WORK/kubeconfig HOME=$WORK
pushd "$WORK" > /dev/null
hostname node

isolate_files
create_network
write_configuration
start_kubernetes
create_volumes
echo "Kubernetes is up after $SECONDS s"

popd > /dev/null
# Without `exit`, bash would replace itself by the command, which would then be process 1.
"$@" || exit
