# Follows the operations guide from the package to a cluster's second day, with the guide's own text.
#
# Usage: guide.sh REPOSITORY PACKAGE SERVERS
#
# SERVERS/N/root has the files of server N, which gets the addresses 10.0.0.N and 10.0.1.N in its
# own network namespace. Functions stand in for ssh and scp, and systemctl.sh stands in for systemd.
set -Eeuo pipefail
repository=$1 package=$2 servers=$3
trap 'echo "failed: $BASH_COMMAND" >&2; tail -n 15 "$servers"/*/root/var/log/raft-kv.service.log >&2' ERR
export RAFT_TIMEOUT=1m

create_network() {
  mount -t tmpfs none /run
  ip link set lo up
  ip link add lan up type bridge
  ip address add 10.0.0.100/16 dev lan
  for n in 1 2 3 4 5; do
    ip netns add $n
    ip link add port$n up master lan type veth peer name eth0 netns $n
    for address in 10.0.0.$n 10.0.1.$n; do ip -n $n address add $address/16 dev eth0; done
    for device in lo eth0; do ip -n $n link set $device up; done
    install "$repository/xtask/src/package/test/systemctl.sh" "$servers/$n/root/usr/local/bin/systemctl"
  done
}

ssh() {
  local n=${1##*.}
  ip netns exec "$n" chroot "$servers/$n/root" \
    env -i PATH="/usr/local/bin:$PATH" RAFT_TIMEOUT=1m bash -c "cd /root; ${*:2}"
}

scp() {
  local target=${*: -1} host
  host=${target%%:*}
  cp "${@:1:$#-1}" "$servers/${host##*.}/root/root/${target#*:}"
}

# Prints block number $3 in the section $2 of the page $1.
block() {
  awk -v heading="$2" -v wanted="$3" '
    /^```/ { inside = !inside; if (inside && found) number++; next }
    !inside && /^#+ / { sub(/^#+ /, ""); found = $0 == heading }
    inside && found && number == wanted { print; printed = 1 }
    END { exit !printed }' "$repository/$1"
}

# Runs a block, as a reader who pastes it.
paste_block() {
  local commands
  commands=$(block "docs/operations/$1" "$2" "${3-1}")
  echo "== $1: $2"
  eval "$commands"
}

# Fails unless a block of the page $2 has $1 lines, and so at most as many commands and loops.
has_lines() { [ "$(block "docs/operations/$2" "$3" 1 | wc -l)" = "$1" ]; }

# Fails unless a command fails, with the text $1 in its output.
fails_with() {
  local output
  if output=$("${@:2}" 2>&1); then return 1; fi
  grep -F -- "$1" <<<"$output" || { echo "$output" >&2 && return 1; }
}

eventually() {
  for _ in $(seq 300); do "$@" && return || sleep 0.2; done
  return 1
}

scrape() {
  curl -fsS --cacert certs/monitor/ca.crt --cert certs/monitor/tls.crt --key certs/monitor/tls.key "https://$1/metrics"
}

# What must hold after each procedure, for the members at these hosts.
check_cluster() {
  raft-cli health --all --wait 1m
  [ "$(raft-cli --tls-dir certs/web get web/colour)" = red ]
  fails_with 'may not' raft-cli --tls-dir certs/web put other 1
  fails_with 'may not' raft-cli --tls-dir certs/monitor delete web/colour
  for host; do
    grep -F "\"$host:7101\"" certs/monitor/prometheus.yml
    scrape "$host:7101" | grep -c '^raft_'
    ssh "root@$host" 'raft-cli status && systemctl is-enabled raft-kv-backup.timer && systemctl start raft-kv-backup'
    fails_with 'may not' ssh "root@$host" raft-cli --tls-dir /etc/raft-kv/backup put other 1
  done
}

first_day() {
  has_lines 5 install.md 'Bootstrap a cluster'
  diff <(block README.md 'Run it on servers' 1) <(block docs/operations/install.md 'Bootstrap a cluster' 1)
  paste_block install.md 'Bootstrap a cluster'
  paste_block install.md 'Commands for servers'

  has_lines 2 tls.md 'Add a client'
  paste_block tls.md 'Add a client'
  diff -r certs/web "$servers/5/root/root/web"
  raft-cli --tls-dir certs/web put web/colour red
  check_cluster 10.0.0.{1,2,3}
  fails_with 'use sudo' ssh root@10.0.0.1 setpriv --reuid nobody raft-cli status
}

setup_rejects_the_wrong_directory() {
  raft-cli init --dir other 10.0.0.1 10.0.0.2 10.0.0.3 >/dev/null
  scp -r other certs/node-2 root@10.0.0.1:
  fails_with 'another cluster' ssh root@10.0.0.1 raft-kv-setup other/node-1
  fails_with 'nothing was changed' ssh root@10.0.0.1 raft-kv-setup node-2
  cmp certs/node-1/tls.crt "$servers/1/root/etc/raft-kv/tls/tls.crt"
}

# Server 4 is still new, and later becomes node 4.
setup_helps_after_a_mix_up_of_servers() {
  raft-cli init --dir named one.invalid two.invalid three.invalid >/dev/null
  scp -r raft-kv_*.deb certs/node-2 named root@10.0.0.4:
  ssh root@10.0.0.4 'apt-get install -y ./raft-kv_*.deb'
  fails_with 'no address of this server' ssh root@10.0.0.4 raft-kv-setup node-2
  ssh root@10.0.0.4 'test ! -e /etc/raft-kv/tls/tls.key'

  # With host names, the mistake shows only later.
  ssh root@10.0.0.4 raft-kv-setup named/node-1
  fails_with 'make this server another node' ssh root@10.0.0.4 raft-kv-setup named/node-3
  ssh root@10.0.0.4 'systemctl stop raft-kv && mv /etc/raft-kv/config.toml /var/lib/raft-kv/node .'
}

setup_drops_no_ca_that_was_added_on_the_server() {
  local trusted=$servers/1/root/etc/raft-kv/tls/ca.crt
  cat other/ca/ca.crt >>"$trusted"
  fails_with 'locked out' ssh root@10.0.0.1 raft-kv-setup node-1
  cat certs/node-1/ca.crt >"$trusted"
}

renewal_and_rotation() {
  cp -r certs before
  has_lines 2 tls.md 'Renew certificates'
  paste_block tls.md 'Renew certificates'
  for file in tls/tls.crt backup/tls.crt; do
    cmp "certs/node-3/${file#tls/}" "$servers/3/root/etc/raft-kv/$file"
    fails_with differ cmp "before/node-3/${file#tls/}" "$servers/3/root/etc/raft-kv/$file"
  done
  check_cluster 10.0.0.{1,2,3}

  for step in 1 2 3; do
    paste_block tls.md 'Rotate the CA' $step
    eval "$(block docs/operations/tls.md 'Renew certificates' 1 | tail -n 1)"
    check_cluster 10.0.0.{1,2,3}
  done
  cp certs/admin/ca.crt before/monitor/
  fails_with curl: env -C before curl -fsS --cacert monitor/ca.crt --cert monitor/tls.crt \
    --key monitor/tls.key https://10.0.0.1:7101/metrics
}

# Even if all nodes lose their data, they wait instead of forming an empty cluster.
disk_loss_and_restore() {
  raft-cli snapshot save backup.snap
  OLD=$(raft-cli snapshot verify backup.snap | grep -Eo '[0-9a-f]{32}')
  for n in 1 2 3; do ssh root@10.0.0.$n 'systemctl stop raft-kv && rm -r /var/lib/raft-kv/node'; done
  for n in 1 2 3; do ssh root@10.0.0.$n systemctl start raft-kv; done
  for n in 1 2 3; do
    ssh root@10.0.0.$n 'test ! -e /var/lib/raft-kv/bootstrap'
    raft-cli --endpoints 10.0.0.$n:7101 status | grep -F 'waiting to be added'
  done
  fails_with error raft-cli --timeout 5s put other 1

  paste_block backups.md 'Restore a backup' 1
  paste_block backups.md 'Restore a backup' 2
  check_cluster 10.0.0.{1,2,3}
}

membership_changes() {
  paste_block members.md 'Add or remove a node' 1
  check_cluster 10.0.0.{1,2,3,4}
  paste_block members.md 'Add or remove a node' 2
  [ -z "$(grep -rlF 10.0.0.4: certs)" ]

  paste_block members.md 'Change the address of a node'
  check_cluster 10.0.0.1 10.0.1.2 10.0.0.3
  paste_block members.md 'Change the addresses of all nodes'
  for n in 1 2 3; do cmp certs/node-$n/config.toml "$servers/$n/root/etc/raft-kv/config.toml"; done
  check_cluster 10.0.1.{1,2,3}

  ssh root@10.0.0.3 systemctl stop raft-kv
  has_lines 4 members.md 'Replace a dead node'
  paste_block members.md 'Replace a dead node'
  check_cluster 10.0.1.1 10.0.1.2 10.0.0.5
  raft-cli leader move 3
  raft-cli user add noticed
  eventually grep -F noticed "$servers/5/root/var/log/raft-kv/audit.jsonl"
}

one_machine() {
  mkdir local && cd local
  paste_block install.md 'Run a local cluster' 2>nodes.log
  raft-cli --tls-dir certs/admin put colour red
  fails_with 'may not' raft-cli --tls-dir certs/monitor delete colour
}

create_network
mkdir "$servers/operator" && cd "$servers/operator"
cp "$package" .
dpkg-deb --extract "$package" installed
PATH=$PATH:$PWD/installed/usr/bin

first_day
setup_rejects_the_wrong_directory
setup_helps_after_a_mix_up_of_servers
setup_drops_no_ca_that_was_added_on_the_server
renewal_and_rotation
disk_loss_and_restore
membership_changes
one_machine
