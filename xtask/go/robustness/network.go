// Forwards the connections between nodes, and holds their bytes back during a partition. Clients
// connect directly, so they still reach an isolated node.

package main

import (
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

type network struct {
	nodes []*node
	// The current partition, or nil.
	partition atomic.Pointer[partition]
	// The number of partitions, and of those that have held bytes back.
	partitions          int
	effectivePartitions int
}

// A partition separates one node from some others, in both directions.
type partition struct {
	victim       *node
	others       []*node
	healed       chan struct{}
	hasHeldBytes atomic.Bool
}

func (p *partition) separates(a, b *node) bool {
	if a == p.victim {
		return slices.Contains(p.others, b)
	}
	return b == p.victim && slices.Contains(p.others, a)
}

// separate returns after the partition has healed.
func (w *network) separate(victim *node, others []*node, duration time.Duration) {
	p := &partition{victim: victim, others: others, healed: make(chan struct{})}
	w.partition.Store(p)
	time.Sleep(duration)
	w.partition.Store(nil)
	close(p.healed)

	w.partitions++
	if p.hasHeldBytes.Load() {
		w.effectivePartitions++
	}
}

// serve forwards connections to the target until the proxy is closed.
func (w *network) serve(proxy net.Listener, target *node) {
	for {
		incoming, err := proxy.Accept()
		if err != nil {
			return
		}
		go w.forward(incoming, target)
	}
}

func (w *network) forward(incoming net.Conn, target *node) {
	outgoing, err := net.Dial("tcp", target.peerAddress)
	if err != nil {
		incoming.Close()
		return
	}

	source := sync.OnceValue(func() *node { return nodeThatOpened(incoming, w.nodes) })
	waitUntilHealed := func() {
		if p := w.partition.Load(); p != nil && p.separates(source(), target) {
			p.hasHeldBytes.Store(true)
			<-p.healed
		}
	}

	go relay(incoming, outgoing, waitUntilHealed)
	relay(outgoing, incoming, waitUntilHealed)
}

// relay copies bytes until one connection ends, and then closes both.
func relay(from, to net.Conn, beforeWrite func()) {
	defer from.Close()
	defer to.Close()

	buffer := make([]byte, 64<<10)
	for {
		count, readErr := from.Read(buffer)
		beforeWrite()
		if _, writeErr := to.Write(buffer[:count]); readErr != nil || writeErr != nil {
			return
		}
	}
}
