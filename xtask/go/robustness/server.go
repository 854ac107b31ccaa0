// Describes what differs between raft-kv and etcd, which serves as a control.

package main

import (
	"fmt"
	"strings"
)

type server struct {
	program string
	// Whether clients use another port than peers.
	hasClientPort bool
	// What a node logs after it has installed a snapshot from a peer.
	snapshotMessage string
	arguments       func(n *node, all []*node) []string
	// The additional arguments for frequent snapshots.
	snapshotArguments []string
}

func raftKV(program string) server {
	return server{
		program:         program,
		snapshotMessage: "snapshot installed",
		arguments:       raftKVArguments,
		// The log keeps a quarter of these bytes. With more, followers rarely need a snapshot.
		snapshotArguments: []string{"--snapshot-every=50", "--snapshot-bytes=8KiB", "--value-memory=4KiB"},
	}
}

func raftKVArguments(n *node, all []*node) []string {
	return []string{
		"serve",
		fmt.Sprintf("--id=%d", n.id),
		"--data-dir=" + n.dataDir,
		"--listen=" + n.peerAddress,
		"--cluster=" + memberList(all, ""),
		"--heartbeat=50ms",
		"--election-timeout=500ms",
		"--segment-bytes=4MiB",
		"--watch-progress-notify-interval=100ms",
	}
}

func etcd(program string) server {
	return server{
		program:           program,
		hasClientPort:     true,
		snapshotMessage:   "applied snapshot",
		arguments:         etcdArguments,
		snapshotArguments: []string{"--snapshot-count=50", "--snapshot-catchup-entries=100"},
	}
}

func etcdArguments(n *node, all []*node) []string {
	return []string{
		fmt.Sprintf("--name=%d", n.id),
		"--data-dir=" + n.dataDir,
		"--listen-client-urls=http://" + n.clientAddress,
		"--advertise-client-urls=http://" + n.clientAddress,
		"--listen-peer-urls=http://" + n.peerAddress,
		"--initial-advertise-peer-urls=http://" + n.proxyAddress,
		"--initial-cluster=" + memberList(all, "http://"),
		"--heartbeat-interval=50",
		"--election-timeout=500",
		"--watch-progress-notify-interval=100ms",
	}
}

func memberList(nodes []*node, scheme string) string {
	var members []string
	for _, n := range nodes {
		members = append(members, fmt.Sprintf("%d=%s%s", n.id, scheme, n.proxyAddress))
	}
	return strings.Join(members, ",")
}
