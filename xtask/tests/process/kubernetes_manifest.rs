//! The example for Kubernetes, without Kubernetes: each pod is a process in its own network
//! namespace.

use std::fs;

use xtask::cargo::workspace_root;
use xtask_process::hermetic_command;

use crate::harness::binaries;

/// Runs three nodes with the arguments in `$arguments`, then gives all of them new addresses, of
/// IPv6 if this machine has it. At last, one loses its volume. Every process ends with the script.
const PODS: &str = r#"
set -euf
mount --bind "$folder/hosts" /etc/hosts
mount -t tmpfs none /run
ip link add pods type bridge
ip address add 10.0.0.1/16 dev pods
ip link set pods up
for id in 1 2 3; do
  ip netns add "pod$id"
  ip link add "pod$id" type veth peer name eth0 netns "pod$id"
  ip link set "pod$id" master pods up
done
# With the arguments 10.0.1. and /16, pod 2 gets the address 10.0.1.2.
use_network() {
  for id in 1 2 3; do
    ip -n "pod$id" address flush dev eth0
    ip -n "pod$id" address add "$1$id$2" ${3-} dev eth0
    ip -n "pod$id" link set eth0 up
    echo "$1$id raft-kv-$id.raft-kv"
  done > "$folder/hosts"
}
check_probes() {
  for id in 1 2 3; do
    timeout 60 sh -c "until curl -skf -m 1 https://raft-kv-$id.raft-kv:7101$ready; do sleep 0.1; done"
    curl -sf -m 10 --cacert certs/ca/ca.crt "https://raft-kv-$id.raft-kv:7101$live"
  done
}
# Every node has the same secret, with the mode that the example gives it.
eval "${certificate_commands//raft-cli/\"\$client\"}"
chmod 440 "$folder/certs/node-any/tls.key"
use_network 10.0.1. /16
pod() {
  RAFT_KV_ID=$1 exec nsenter --net="/run/netns/pod$1" \
    "$server" ${arguments//=\//=$1/} 2>> "$folder/log$1"
}
for id in 1 2 3; do
  mkdir -p "$folder/$id/data"
  ln -s "$folder/certs/node-any" "$folder/$id/tls"
  pod $id &
done
export RAFT_TLS_DIR="$folder/certs/admin"
export RAFT_ENDPOINTS=raft-kv-1.raft-kv:7101,raft-kv-2.raft-kv:7101,raft-kv-3.raft-kv:7101
check_probes
"$client" --timeout 60s put old 1
# A node restarts at its address while no name can be resolved.
until [ "$(grep -c ^resolved "$folder/3/data/node/resolved-names")" = 2 ]; do
  test "$SECONDS" -lt 300
  sleep 0.1
done
: > "$folder/hosts"
kill $!
wait $!
pod 3 &
timeout 60 sh -c "until curl -skf -m 1 https://10.0.1.3:7101$ready; do sleep 0.1; done"
if ip address add fd00::ff/64 nodad dev pods; then
  use_network fd00:: /64 nodad
else
  use_network 10.0.2. /16
fi
"$client" --timeout 60s put new 2
check_probes
test "$("$client" --timeout 60s get old)" = 1
# After the installation, empty nodes only join. The leader readmits this one.
kill $!
wait $!
rm -r "$folder/3/data/node"
RAFT_KV_JOIN=true pod 3 &
check_probes
test "$("$client" --endpoints raft-kv-3.raft-kv:7101 get --stale new)" = 2
"#;

#[test]
#[ignore = "needs curl, network namespaces"]
fn the_nodes_of_the_example_form_a_cluster_and_survive_new_addresses() {
    let example = fs::read_to_string(workspace_root().join("docs/kubernetes.yml")).unwrap();
    let lines = || example.lines().map(str::trim);
    let arguments: Vec<&str> = lines()
        .skip_while(|line| *line != "args:")
        .skip(1)
        .map_while(|line| line.strip_prefix("- "))
        .collect();
    assert_eq!(arguments[0], "serve");
    let arguments = arguments.join(" ");
    assert!(arguments.contains("--readmit-after=30s"), "{arguments}");
    let arguments = arguments.replace("--readmit-after=30s", "--readmit-after=1s");
    let cluster = lines().find_map(|line| line.strip_prefix("RAFT_KV_CLUSTER: "));

    let guide = workspace_root().join("docs/operations/containers.md");
    let guide = fs::read_to_string(guide).unwrap();
    let certificate_commands: Vec<&str> = (guide.lines())
        .filter(|line| line.starts_with("raft-cli certs "))
        .collect();

    // Kubernetes does not check the certificate.
    assert_eq!(lines().filter(|line| *line == "scheme: HTTPS").count(), 3);
    let probe = |name: &str| {
        let mut probe = lines().skip_while(|line| *line != name);
        probe.find_map(|line| line.strip_prefix("path: ")).unwrap()
    };
    assert_eq!(probe("startupProbe:"), probe("livenessProbe:"));

    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("hosts"), "").unwrap();
    let binaries = binaries();
    let output = hermetic_command("unshare")
        .args([
            "--map-root-user",
            "--net",
            "--pid",
            "--fork",
            "--kill-child",
        ])
        .args(["--mount-proc", "bash", "-c", PODS])
        .current_dir(folder.path())
        .env("folder", folder.path())
        .env("server", &binaries.server)
        .env("client", &binaries.client)
        .env("arguments", arguments)
        .env("RAFT_KV_CLUSTER", cluster.unwrap())
        .env("certificate_commands", certificate_commands.join("\n"))
        .env("live", probe("livenessProbe:"))
        .env("ready", probe("readinessProbe:"))
        .output()
        .unwrap();
    let log = |id| fs::read_to_string(folder.path().join(format!("log{id}")));
    assert!(
        output.status.success(),
        "{output:?}\n{:?}",
        [1, 2, 3].map(log)
    );
}
