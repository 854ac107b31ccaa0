// Forwards the connections between nodes, delays their bytes, and holds them back during a
// partition. Clients connect directly, so they still reach an isolated node.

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
	// How long bytes travel, in each direction.
	delay time.Duration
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

	go w.relay(incoming, outgoing, waitUntilHealed)
	w.relay(outgoing, incoming, waitUntilHealed)
}

// A chunk has the bytes of one read, on their way.
type chunk struct {
	bytes []byte
	due   time.Time
}

// With fewer chunks on their way, the delay would limit the rate.
const chunksMax = 1024

// relay copies bytes until one connection ends, and then closes both.
func (w *network) relay(from, to net.Conn, beforeWrite func()) {
	defer from.Close()
	defer to.Close()

	chunks := make(chan chunk, chunksMax)
	go w.read(from, chunks)

	for next := range chunks {
		time.Sleep(time.Until(next.due))
		beforeWrite()
		if _, err := to.Write(next.bytes); err != nil {
			// This ends the reader, and then this loop.
			from.Close()
		}
	}
}

// read also sends a chunk for the end of the connection, so that a partition hides that too.
func (w *network) read(from net.Conn, chunks chan<- chunk) {
	defer close(chunks)

	buffer := make([]byte, 64<<10)
	for {
		count, err := from.Read(buffer)
		chunks <- chunk{bytes: slices.Clone(buffer[:count]), due: time.Now().Add(w.delay)}
		if err != nil {
			return
		}
	}
}
