// Runs a cluster of three nodes, and asks them about their state.

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	nodeCount        = 3
	addressesPerNode = 3
)

// How long anything may take that must happen, on a busy machine.
const timeout = 30 * time.Second

type cluster struct {
	nodes   []*node
	network network
}

// newCluster assigns addresses and arguments, and starts nothing.
func newCluster(s server, addresses []string, snapshotsOften bool, folder string) *cluster {
	c := &cluster{}
	for free := range slices.Chunk(addresses, addressesPerNode) {
		id := len(c.nodes) + 1
		n := &node{
			id:            id,
			proxyAddress:  free[0],
			peerAddress:   free[1],
			clientAddress: free[1],
			program:       s.program,
			dataDir:       filepath.Join(folder, fmt.Sprintf("node-%d", id)),
			logPath:       filepath.Join(folder, fmt.Sprintf("node-%d.log", id)),
			network:       &c.network,
		}
		if s.hasClientPort {
			n.clientAddress = free[2]
		}
		c.nodes = append(c.nodes, n)
	}
	c.network.nodes = c.nodes

	for _, n := range c.nodes {
		n.arguments = s.arguments(n, c.nodes)
		if snapshotsOften {
			n.arguments = append(n.arguments, s.snapshotArguments...)
		}
	}
	return c
}

// start returns when all nodes serve reads. The caller must call close, also after an error.
func (c *cluster) start() (err error) {
	for _, n := range c.nodes {
		if err := n.start(); err != nil {
			return err
		}

		config := clientv3.Config{Endpoints: []string{n.clientAddress}, Logger: zap.NewNop()}
		if n.admin, err = clientv3.New(config); err != nil {
			return err
		}
	}
	return c.waitUntilHealthy()
}

// close kills all nodes. It fails if one has ended before.
func (c *cluster) close() (err error) {
	for _, n := range c.nodes {
		if n.admin != nil {
			n.admin.Close()
		}
		if n.process.Load() != nil {
			err = errors.Join(err, n.stop(syscall.SIGKILL))
		}
	}
	return err
}

func (c *cluster) endpoints() (endpoints []string) {
	for _, n := range c.nodes {
		endpoints = append(endpoints, n.clientAddress)
	}
	return endpoints
}

func (c *cluster) peersOf(n *node) []*node {
	return slices.DeleteFunc(slices.Clone(c.nodes), func(other *node) bool { return other == n })
}

func (c *cluster) waitUntilHealthy() error {
	return retry(func(ctx context.Context) error {
		for _, n := range c.nodes {
			if _, err := n.admin.Get(ctx, "health"); err != nil {
				return fmt.Errorf("node %d answers no read: %w; see %s", n.id, err, n.logPath)
			}
		}
		return nil
	})
}

// leader waits until a node says that it is the leader.
func (c *cluster) leader() (leader *node, err error) {
	err = retry(func(ctx context.Context) error {
		for _, n := range c.nodes {
			status, err := n.admin.Status(ctx, n.clientAddress)
			if err == nil && status.Leader == status.Header.MemberId {
				leader = n
				return nil
			}
		}
		return errors.New("the nodes elect no leader")
	})
	return leader, err
}

// compareHashes waits until all nodes have the same data at a revision.
func (c *cluster) compareHashes(revision int64) error {
	type state struct {
		hash                      uint32
		compactRevision, revision int64
	}

	return retry(func(ctx context.Context) error {
		nodesByState := map[state][]int{}
		for _, n := range c.nodes {
			response, err := n.admin.HashKV(ctx, n.clientAddress, revision)
			if err != nil {
				return fmt.Errorf("node %d returns no hash: %w", n.id, err)
			}
			found := state{response.Hash, response.CompactRevision, response.Header.Revision}
			nodesByState[found] = append(nodesByState[found], n.id)
		}

		if len(nodesByState) > 1 {
			return fmt.Errorf("the nodes have different data: %+v", nodesByState)
		}
		return nil
	})
}

func (c *cluster) countInLogs(message string) (count int) {
	for _, n := range c.nodes {
		// A node that never started has no log.
		log, _ := os.ReadFile(n.logPath)
		count += strings.Count(string(log), message)
	}
	return count
}

// retry repeats an attempt until it succeeds. After the timeout, it returns the last error.
func retry(attempt func(context.Context) error) error {
	for begun := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		err := attempt(ctx)
		cancel()

		if err == nil || time.Since(begun) > timeout {
			return err
		}
	}
}
